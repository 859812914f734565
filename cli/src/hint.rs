//! Suggestions for misspelled names in errors, and for commands that people type by habit.

use shoal_protocol::docker_api::{KnownError, Node, NotFound, Service};
use strsim::osa_distance;

use crate::client::Client;
use crate::error::CliError;

/// Upper bound on the edit distance between a name and its suggestion.
const DISTANCE_MAX: usize = 2;

/// The kind of object that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Service,
    Node,
}

/// Returns a line with the most similar name if the error says that an object does not exist.
///
/// Fetches the existing names from the daemon. Returns `None` if that fails.
pub(crate) async fn find(client: &Client, error: &CliError) -> Option<String> {
    let (kind, name) = missing(error)?;
    let names: Vec<String> = match kind {
        Kind::Service => {
            let services: Vec<Service> = client.get("/services").await.ok()?;
            services
                .into_iter()
                .map(|service| service.spec.name)
                .collect()
        }
        Kind::Node => {
            let nodes: Vec<Node> = client.get("/nodes").await.ok()?;
            nodes
                .into_iter()
                .map(|node| node.description.hostname)
                .collect()
        }
    };

    closest(name, &names).map(|meant| format!("Did you mean '{meant}'?"))
}

/// Returns what to type instead of a command that shoal lacks. `parent` is its parent command, or empty.
pub(crate) fn instead_of(parent: &str, command: &str) -> Option<String> {
    let advice = match (parent, command) {
        ("", "inspect") => {
            "use 'shoal service inspect SERVICE'; nodes, networks and volumes also have 'inspect'"
        }
        ("", "rollback" | "scale") => return Some(format!("use 'shoal service {command}'")),
        ("service", "exec" | "restart" | "cp") => return Some(format!("use 'shoal {command}'")),
        ("", "stop" | "kill") => {
            "use 'shoal service scale SERVICE=0', or Docker's client for one container"
        }
        ("", "load") => "use 'shoal image load'",
        ("", "rmi") => "use 'shoal image rm'",
        ("", "deploy" | "up") => {
            "use 'shoal stack deploy' in the Compose file's directory, or with -c FILE"
        }
        ("", "compose") => {
            "use 'shoal stack deploy' for up, 'shoal stack rm NAME' for down, 'shoal stack ps' or 'shoal stack logs'"
        }
        ("", "down") => "use 'shoal stack rm NAME'",
        ("" | "image", "build") => {
            "use 'shoal stack deploy', or pass an image builder's archive to 'shoal image load --all'"
        }
        ("", "info" | "version") => {
            "use 'shoal status', or 'shoal upgrade' for the versions of all nodes"
        }
        ("system", "df") => "use 'shoal images' and 'shoal volume ls', or 'docker system df'",
        _ => return None,
    };
    Some(advice.to_owned())
}

/// Adds shoal's own commands to an error in Docker's wording, which names Docker's commands or none.
pub(crate) fn add_remedy(error: CliError) -> CliError {
    let remedy = match error.known() {
        Some(KnownError::NotInCluster) => "With this client, run 'shoal init' or 'shoal join'.",
        Some(KnownError::AlreadyInCluster) => "With this client, run 'shoal leave' first.",
        Some(KnownError::LeavingManager) => {
            "If the cluster has other managers, run 'shoal node demote NODE' first, or it counts this one as down."
        }
        Some(KnownError::RemovingManager) => {
            "Run 'shoal node demote NODE', then 'shoal leave' on that node, and remove it again."
        }
        Some(KnownError::RemovingLiveNode) => {
            "Run 'shoal leave' on that node first, or pass --force."
        }
        _ => return error,
    };
    error.with(remedy)
}

/// Returns the object that an error reports as missing.
fn missing(error: &CliError) -> Option<(Kind, &str)> {
    let missing = match error {
        CliError::NoSuchService { name, .. } => return Some((Kind::Service, name)),
        CliError::Daemon {
            status: 404,
            message,
        } => NotFound::parse(message)?,
        _ => return None,
    };

    match missing.kind {
        "service" => Some((Kind::Service, missing.name)),
        "node" => Some((Kind::Node, missing.name)),
        _ => None,
    }
}

/// Returns the most similar name; `None` if no name is similar enough.
fn closest<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    names
        .iter()
        .map(|other| (osa_distance(name, other), other.as_str()))
        .filter(|(distance, other)| *distance <= DISTANCE_MAX.min(other.chars().count() / 2))
        .min()
        .map(|(_, other)| other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_object_is_read_from_the_error() {
        let daemon = |status, message: &str| CliError::Daemon {
            status,
            message: message.to_owned(),
        };
        for (error, want) in [
            (
                daemon(404, "service wbe not found"),
                Some((Kind::Service, "wbe")),
            ),
            (daemon(404, "node n-1 not found"), Some((Kind::Node, "n-1"))),
            (
                CliError::no_such_service("no such service", "wbe"),
                Some((Kind::Service, "wbe")),
            ),
            (daemon(404, "network wbe not found"), None),
            (daemon(400, "invalid filter 'foo'"), None),
            (CliError::Failed("no such service: wbe".to_owned()), None),
        ] {
            assert_eq!(missing(&error), want, "{error}");
        }
    }

    #[test]
    fn dockers_errors_about_membership_get_a_command_of_shoal() {
        for (message, want) in [
            (
                "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
                "run 'shoal leave' first.",
            ),
            (
                "rpc error: code = FailedPrecondition desc = node a is not down and can't be removed",
                "or pass --force.",
            ),
            ("node a not found", "node a not found"),
        ] {
            let error = CliError::Daemon {
                status: 400,
                message: message.to_owned(),
            };
            let text = add_remedy(error).to_string();
            assert!(text.contains(message) && text.ends_with(want), "{text}");
        }
    }

    #[test]
    fn the_name_that_is_nearest_is_meant() {
        let names = ["web", "webs", "database", "n"].map(str::to_owned);
        for (name, want) in [
            ("wbe", Some("web")),
            ("databse", Some("database")),
            ("wens", Some("webs")),
            ("x", None),
            ("cache", None),
            ("", None),
        ] {
            assert_eq!(closest(name, &names), want, "{name}");
        }
    }
}

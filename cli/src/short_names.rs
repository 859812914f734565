//! Resolves a service's name in its Compose file, such as `web`, to its name in the cluster, such as `shop_web`.
//!
//! A full name always takes precedence. A short name refers to the service of the Compose project in the current
//! directory. If that has no such service, it refers to the service of the only stack that has one, except in commands
//! that change a service.

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};

use crate::client::{Client, escape};
use crate::compose;
use crate::error::CliError;
use crate::filter::{Filter, query};

/// What a command does with a service. This determines the stacks in which a short name is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// It does not change the service: any stack.
    Use,
    /// It changes the service, or tells scripts whether it exists: only the project's stack. A script that inspects or
    /// removes `web` must not hit an unrelated `shop_web`.
    Change,
}

/// Reads a service by its name, ID or short name. Also returns the name by which it was found.
pub(crate) async fn service(
    client: &Client,
    name: &str,
    access: Access,
) -> Result<(String, Service), CliError> {
    request(client, name, access, async |name| {
        client.get(&format!("/services/{}", escape(name))).await
    })
    .await
}

/// Sends a request about a service. If the daemon knows no such name or ID, expands the short name and retries.
/// Returns the name that was found, and the response.
pub(crate) async fn request<T>(
    client: &Client,
    name: &str,
    access: Access,
    send: impl AsyncFn(&str) -> Result<T, CliError>,
) -> Result<(String, T), CliError> {
    let not_found = match send(name).await {
        Ok(response) => return Ok((name.to_owned(), response)),
        // A name with a dot is that of a task.
        Err(error) if error.is_not_found() && !name.contains('.') => error,
        Err(error) => return Err(error),
    };

    let services: Vec<Service> = client.get("/services").await.unwrap_or_default();
    match meaning(name, &services, access, current_project) {
        Meaning::NotShort => Err(not_found),
        Meaning::Short(full) => {
            let response = send(&full).await?;
            Ok((full, response))
        }
        Meaning::Undecided(candidates) => match access {
            Access::Use => Err(ambiguous(name, &candidates)),
            Access::Change => Err(not_found.with(&format!(
                "Outside its Compose project's directory, this command needs a service's full name: {}",
                candidates.join(" or ")
            ))),
        },
    }
}

/// Returns the full name for `SERVICE` or `SERVICE.SLOT` with a short name, and any other name unchanged.
pub(crate) async fn resolve(client: &Client, name: &str) -> Result<String, CliError> {
    expand(name, &client.get::<Vec<Service>>("/services").await?)
}

/// Returns the single task that a name refers to.
pub(crate) async fn task(client: &Client, name: &str) -> Result<Task, CliError> {
    let name = resolve(client, name).await?;
    client.get(&format!("/tasks/{}", escape(&name))).await
}

/// Returns the task that a name refers to. For a service, that is its first running replica, as with Compose.
pub(crate) async fn any_replica(client: &Client, name: &str) -> Result<Task, CliError> {
    let services: Vec<Service> = client.get("/services").await?;
    let name = expand(name, &services)?;

    if let Some(service) = services.iter().find(|service| service.spec.name == name) {
        let filters = query(&[Filter::new("service", &service.id)]);
        let tasks: Vec<Task> = client.get(&format!("/tasks?{filters}")).await?;
        let running = tasks
            .into_iter()
            .filter(|task| task.status.state == TaskState::Running);
        if let Some(task) = running.min_by_key(|task| (task.desired_state, task.slot)) {
            return Ok(task);
        }
    }

    client.get(&format!("/tasks/{}", escape(&name))).await
}

/// Returns the stack of a service, and the service's name in it.
pub(crate) fn split(service: &Service) -> Option<(&str, &str)> {
    let stack = service.spec.labels.get(NAMESPACE_LABEL)?;
    let short = service.spec.name.strip_prefix(stack)?.strip_prefix('_')?;
    Some((stack, short))
}

fn expand(name: &str, services: &[Service]) -> Result<String, CliError> {
    match meaning(name, services, Access::Use, current_project) {
        Meaning::NotShort => Ok(name.to_owned()),
        Meaning::Short(full) => Ok(full),
        Meaning::Undecided(candidates) => Err(ambiguous(name, &candidates)),
    }
}

/// What a name stands for.
#[derive(Debug, PartialEq, Eq)]
enum Meaning {
    /// It is a full name, or no stack has it.
    NotShort,
    /// It is short for this name.
    Short(String),
    /// The user has to choose one of these full names.
    Undecided(Vec<String>),
}

/// Decides what `SERVICE` or `SERVICE.SLOT` stands for. Only calls `project` if the result depends on it.
fn meaning(
    name: &str,
    services: &[Service],
    access: Access,
    project: impl FnOnce() -> Option<String>,
) -> Meaning {
    if services
        .iter()
        .any(|service| refers_to(name, &service.spec.name))
    {
        return Meaning::NotShort;
    }

    let mut stacks: Vec<&str> = services
        .iter()
        .filter_map(split)
        .filter(|(_, short)| refers_to(name, short))
        .map(|(stack, _)| stack)
        .collect();
    stacks.sort_unstable();

    match stacks.as_slice() {
        [] => Meaning::NotShort,
        [stack] if access == Access::Use => Meaning::Short(format!("{stack}_{name}")),
        _ => match project() {
            Some(stack) if stacks.contains(&stack.as_str()) => {
                Meaning::Short(format!("{stack}_{name}"))
            }
            _ => Meaning::Undecided(
                stacks
                    .iter()
                    .map(|stack| format!("{stack}_{name}"))
                    .collect(),
            ),
        },
    }
}

/// Returns true if a name is that of the service, or of one of its tasks.
fn refers_to(name: &str, service: &str) -> bool {
    name.strip_prefix(service)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// A project that cannot be read counts as none, so that the user is asked for the full name.
fn current_project() -> Option<String> {
    compose::project_name(&[]).ok().flatten()
}

fn ambiguous(name: &str, candidates: &[String]) -> CliError {
    CliError::Failed(format!(
        "{name} is ambiguous: several stacks have it; use {}",
        candidates.join(" or ")
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn a_short_name_means_the_project_or_else_the_only_stack_unless_it_is_changed() {
        use Access::{Change, Use};
        let services = services(&[
            "shop_web",
            "shop_db",
            "blog_db",
            "shop_cache",
            "cache",
            "my_proxy",
        ]);
        for (name, access, project, want) in [
            ("web", Use, None, "shop_web"),
            ("web", Use, Some("blog"), "shop_web"),
            ("web.2", Use, None, "shop_web.2"),
            ("webs", Use, None, "webs"),
            ("cache", Use, Some("shop"), "cache"),
            ("proxy", Use, Some("my"), "proxy"),
            ("db", Use, Some("shop"), "shop_db"),
            ("db", Use, Some("wiki"), "choose blog_db or shop_db"),
            ("db", Change, Some("blog"), "blog_db"),
            ("cache", Change, Some("shop"), "cache"),
            ("web", Change, Some("blog"), "choose shop_web"),
            ("web", Change, None, "choose shop_web"),
        ] {
            let found = match meaning(name, &services, access, || project.map(str::to_owned)) {
                Meaning::NotShort => name.to_owned(),
                Meaning::Short(full) => full,
                Meaning::Undecided(candidates) => format!("choose {}", candidates.join(" or ")),
            };
            assert_eq!(found, want, "{name}, {access:?} in {project:?}");
        }
    }

    /// Returns services that belong to the stack before the `_` in their name, unless that is `my`.
    pub(crate) fn services(names: &[&str]) -> Vec<Service> {
        let mut services = Vec::new();
        for name in names {
            let mut service = Service::default();
            service.spec.name = (*name).to_owned();
            if let Some((stack, _)) = name.split_once('_').filter(|(stack, _)| *stack != "my") {
                service
                    .spec
                    .labels
                    .insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
            }
            services.push(service);
        }
        services
    }
}

//! The command `shoal machine upgrade`. It leaves `shoal upgrade finish` to the operator, as that ends the way back.

use serde_json::Value;
use shoal_protocol::docker_api::{Info, LocalNodeState, Node, NodeState};

use super::cluster::Cluster;
use super::host::Host;
use super::package::PackageArgs;
use crate::client::{Client, Remote};
use crate::error::CliError;
use crate::output::print;
use crate::status::Status;
use crate::table::printable;

/// Flags of `machine upgrade`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Tasks keep running. Until 'shoal upgrade finish', the older package takes the cluster back."
)]
pub(crate) struct UpgradeArgs {
    /// Skip the checks of the cluster's version and health, as when no manager starts
    #[arg(long, requires = "machines")]
    force: bool,
    #[command(flatten)]
    packages: PackageArgs,
    /// The machines, as ssh reaches them [default: all of the cluster]
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Upgrades one machine after the other. Stops at the first failure.
pub(super) async fn run(client: &Client, args: UpgradeArgs) -> Result<(), CliError> {
    if args.force {
        return force(&args).await;
    }
    let logins = match args.machines.is_empty() {
        true => all_logins(&Cluster::read(client).await?)?,
        false => args.machines.into_iter().map(Some).collect(),
    };
    for login in logins {
        upgrade(client, login.as_ref(), &args.packages).await.map_err(|error| {
            error.with("The upgrade has stopped. Run it again to continue, or name the machines to go on with.")
        })?;
    }
    // One of the notes says when the upgrade can be finished.
    let status: Status = client.get("/shoal/status").await?;
    status
        .notes
        .iter()
        .for_each(|note| eprintln!("Note: {}", printable(note)));
    Ok(())
}

async fn force(args: &UpgradeArgs) -> Result<(), CliError> {
    for remote in &args.machines {
        let mut host = Host::open(Some(remote)).await?;
        if let Some(package) = host.stage(&args.packages, None).await? {
            host.install(&package).await?;
        }
        host.start().await?;
        print_version(&host).await?;
    }
    Ok(())
}

/// Orders all machines by what a bad package would cost: nodes that are down, workers, managers, the manager in use.
fn all_logins(cluster: &Cluster) -> Result<Vec<Option<Remote>>, CliError> {
    let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|&node| {
        (
            node.status.state == NodeState::Ready,
            node.spec.role,
            node.id == cluster.manager,
            &node.description.hostname,
        )
    });
    let unknown = nodes
        .iter()
        .filter(|node| !cluster.logins.contains_key(&node.id));
    let unknown: Vec<&str> = unknown.map(|node| &*node.description.hostname).collect();
    if !unknown.is_empty() {
        return Err(CliError::Failed(format!(
            "no ssh address is known for {}; name the machines once: shoal machine upgrade USER@HOST...",
            unknown.join(", ")
        )));
    }
    Ok(nodes
        .iter()
        .filter_map(|node| cluster.logins.get(&node.id).cloned())
        .collect())
}

async fn upgrade(
    client: &Client,
    login: Option<&Remote>,
    packages: &PackageArgs,
) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    let mut host = Host::open(login).await?;
    let node = cluster.node(&host.facts.node);
    let node = node.ok_or_else(|| {
        host.shell
            .error("it is not a member of this cluster; use 'shoal machine add'")
    })?;
    if let Some(remote) = login {
        cluster.remember(node, remote)?;
    }
    let package = host.stage(packages, cluster.level).await?;
    let unlock_key: Option<Value> = match cluster.swarm.spec.encryption_config.auto_lock_managers {
        Some(true) if node.manager_status.is_some() => Some(client.get("/swarm/unlockkey").await?),
        _ => None,
    };
    let before: Status = client.get("/shoal/status").await?;
    if let Some(package) = package {
        check_restart(&before, &node.id).map_err(|reason| host.shell.error(reason))?;
        host.install(&package).await?;
    }
    host.start().await?;
    host.wait(async || {
        if let Some(key) = &unlock_key
            && host
                .daemon
                .get::<Info>("/info")
                .await?
                .swarm
                .local_node_state
                == LocalNodeState::Locked
        {
            host.daemon.post::<_, Value>("/swarm/unlock", key).await?;
        }
        // The manager may not have noticed the restart, so the new daemon is asked too.
        let own: Status = host.daemon.get("/shoal/status").await?;
        if before.quorum && !own.quorum {
            return Ok(Some(
                "it does not reach a majority of the managers".to_owned(),
            ));
        }
        Ok(regression(
            &before,
            &client.get("/shoal/status").await?,
            &node.id,
        ))
    })
    .await?;
    print_version(&host).await
}

/// Prints the version that runs. Fails if it is not the installed one.
async fn print_version(host: &Host) -> Result<(), CliError> {
    let answer: Value = host.daemon.get("/version").await?;
    let version = answer["Version"].as_str().unwrap_or_default();
    if version != host.facts.version {
        return Err(host.shell.error(format!(
            "the daemon still runs {version}; 'systemctl cat shoald' shows which program its unit starts"
        )));
    }
    print(&printable(&format!(
        "{} runs shoal {version}.\n",
        host.shell.name
    )))
}

/// Refuses to restart a voter that the majority depends on because another voter is down.
fn check_restart(status: &Status, node: &str) -> Result<(), String> {
    let down = status.unreachable_voters();
    let votes = status.voters.iter().any(|voter| voter == node) && is_ready(status, node);
    if votes && status.losses_tolerated == 0 && !down.is_empty() {
        let down = down.join(", ");
        return Err(format!(
            "the majority of the managers depends on it; bring {down} back first, or use --force"
        ));
    }
    Ok(())
}

/// Returns what is worse than before the restart of `node`. Older problems do not hold up an upgrade.
fn regression(before: &Status, now: &Status, node: &str) -> Option<String> {
    let mut expected = now
        .nodes
        .iter()
        .filter(|other| other.id == node || is_ready(before, &other.id));
    if let Some(missing) = expected.find(|other| other.state != "ready") {
        return Some(format!("node {} is {}", missing.hostname, missing.state));
    }
    if before.quorum && (!now.quorum || now.leases.iter().any(|lease| lease.holder.is_empty())) {
        return Some("the managers have not taken up all leases".to_owned());
    }
    if before.agree && !now.agree {
        return Some("the nodes are not in sync".to_owned());
    }
    // Their texts differ between versions, and contain ages.
    if now.warnings.len() > before.warnings.len() {
        return Some(now.warnings.join("; "));
    }
    let lacked = before.services.as_ref()?;
    let service = now
        .services
        .iter()
        .flatten()
        .find(|service| lacked.iter().all(|old| old.name != service.name))?;
    Some(format!(
        "service {} lacks tasks: {}",
        service.name, service.reason
    ))
}

fn is_ready(status: &Status, node: &str) -> bool {
    status
        .nodes
        .iter()
        .any(|other| other.id == node && other.state == "ready")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the status of the voters a, b and c and the worker w, with some fields replaced.
    fn status(down: &str, fields: Value) -> Status {
        let node = |id| json!({"ID": id, "Hostname": id, "State": if id == down { "down" } else { "ready" }});
        let nodes = ["a", "b", "c", "w"].map(node);
        let mut status = json!({"Quorum": true, "Agree": true, "Voters": ["a", "b", "c"], "Nodes": nodes, "Services": []});
        status
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn the_last_voter_of_a_majority_is_not_restarted() {
        for (name, status, node, want) in [
            ("another voter is down", status("b", json!({})), "a", false),
            ("the one that is down", status("b", json!({})), "b", true),
            ("a worker", status("b", json!({})), "w", true),
            (
                "one more may fail",
                status("b", json!({"LossesTolerated": 1})),
                "a",
                true,
            ),
            (
                "the only manager",
                status("", json!({"Voters": ["a"]})),
                "a",
                true,
            ),
        ] {
            assert_eq!(check_restart(&status, node).is_ok(), want, "{name}");
        }
    }

    #[test]
    fn only_new_problems_hold_up_an_upgrade() {
        let well = status("", json!({}));
        assert_eq!(regression(&well, &well, "a"), None);
        for (now, want, may_stay) in [
            (status("a", json!({})), "node a is down", false),
            (status("w", json!({})), "node w is down", true),
            (status("", json!({"Leases": [{}]})), "leases", false),
            (status("", json!({"Agree": false})), "not in sync", true),
            (
                status("", json!({"Warnings": ["port 80"]})),
                "port 80",
                true,
            ),
            (
                status("", json!({"Services": [{"Name": "web"}]})),
                "service web lacks tasks",
                true,
            ),
        ] {
            assert!(
                regression(&well, &now, "a").unwrap().contains(want),
                "{want}"
            );
            assert_eq!(regression(&now, &now, "a").is_none(), may_stay, "{want}");
        }
    }
}

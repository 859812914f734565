//! The command `shoal machine upgrade`. It leaves `shoal upgrade finish` to the operator, as that prevents a downgrade.

use serde_json::Value;
use shoal_protocol::docker_api::{Info, LocalNodeState, Node, NodeState};
use shoal_protocol::status::StatusReport;

use self::baseline::Baseline;
use super::cluster::Cluster;
use super::host::Host;
use super::package::PackageArgs;
use crate::client::{Client, Remote};
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

mod baseline;

/// Flags of `machine upgrade`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Tasks keep running. Until 'shoal upgrade finish', the older package rolls the cluster back."
)]
pub(crate) struct UpgradeArgs {
    /// Skip the checks of the cluster's version and health, as when no manager starts
    #[arg(long, requires = "machines")]
    force: bool,
    /// Continue even if the cluster is less healthy than before an interrupted upgrade
    #[arg(long, conflicts_with = "force")]
    accept_problems: bool,
    #[command(flatten)]
    packages: PackageArgs,
    /// ssh addresses of the machines [default: all of the cluster]
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Upgrades one machine after the other. Stops at the first failure.
pub(super) async fn run(client: &Client, args: UpgradeArgs) -> Result<(), CliError> {
    if args.force {
        return force(&args).await;
    }

    let cluster = Cluster::read(client).await?;
    let mut unproven = Baseline::read(client).await?;
    if args.accept_problems && unproven.take().is_some() {
        forget_baseline(client).await;
    }

    let suspect = unproven.as_ref().map(|baseline| &*baseline.node);
    let logins = if args.machines.is_empty() {
        all_logins(&cluster, suspect)?
    } else {
        args.machines.into_iter().map(Some).collect()
    };
    for login in logins {
        if let Err(error) = upgrade(client, login.as_ref(), &args.packages, &mut unproven).await {
            return Err(error.with(resume_hint(unproven.is_some())));
        }
    }

    // One of the notes says when the upgrade can be finished.
    let status: StatusReport = client.get("/shoal/status").await?;
    for note in &status.notes {
        eprintln!("Note: {}", printable(note));
    }
    Ok(())
}

fn resume_hint(has_unproven_baseline: bool) -> &'static str {
    if has_unproven_baseline {
        "The upgrade has stopped. Fix the cause and run it again, roll back with the older --package, or \
         continue with --accept-problems."
    } else {
        "The upgrade has stopped. Run it again to continue, or name the machines to upgrade."
    }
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

/// Orders all machines by the damage that a bad package would do: nodes that are down, workers, managers, the manager
/// in use. The `suspect`, at which the last upgrade stopped, comes first.
fn all_logins(cluster: &Cluster, suspect: Option<&str>) -> Result<Vec<Option<Remote>>, CliError> {
    let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|&node| {
        (
            suspect != Some(&node.id),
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

/// Upgrades one machine. On entry and on return, `unproven` is the baseline that the cluster has yet to regain.
async fn upgrade(
    client: &Client,
    login: Option<&Remote>,
    packages: &PackageArgs,
    unproven: &mut Option<Baseline>,
) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    let mut host = Host::open(login).await?;
    let Some(node) = cluster.node(&host.facts.node) else {
        return Err(host
            .shell
            .error("it is not a member of this cluster; use 'shoal machine add'"));
    };
    if let Some(remote) = login {
        cluster.remember(node, remote)?;
    }

    let package = host.stage(packages, Some(cluster.level)).await?;
    let unlock_key: Option<Value> = match cluster.swarm.spec.encryption_config.auto_lock_managers {
        Some(true) if node.manager_status.is_some() => Some(client.get("/swarm/unlockkey").await?),
        _ => None,
    };
    let status: StatusReport = client.get("/shoal/status").await?;
    let before = choose_baseline(unproven.as_ref(), &status, &node.id)
        .map_err(|reason| host.shell.error(reason))?;

    if let Some(package) = package {
        check_restart(&status, &node.id).map_err(|reason| host.shell.error(reason))?;
        record_baseline(client, &host, &before, unproven).await;
        host.install(&package).await?;
    }
    host.start().await?;

    host.wait(async || {
        if let Some(key) = &unlock_key {
            unlock_if_locked(&host, key).await?;
        }
        find_regression(client, &host, &before).await
    })
    .await?;

    if unproven.take().is_some() {
        forget_baseline(client).await;
    }
    print_version(&host).await
}

/// Makes `baseline` the unproven one, and stores it in the cluster for a later run.
async fn record_baseline(
    client: &Client,
    host: &Host,
    baseline: &Baseline,
    unproven: &mut Option<Baseline>,
) {
    if unproven.as_ref() == Some(baseline) {
        return;
    }
    if unproven.is_some() {
        forget_baseline(client).await;
    }

    // A failure is not fatal: the upgrade may be the fix for a cluster that accepts no writes.
    if let Err(error) = baseline.store(client).await {
        host.shell.report(format!(
            "failed to save the cluster's current health for a second run: {error}"
        ));
    }
    *unproven = Some(baseline.clone());
}

async fn unlock_if_locked(host: &Host, key: &Value) -> Result<(), CliError> {
    let info: Info = host.daemon.get("/info").await?;
    if info.swarm.local_node_state == LocalNodeState::Locked {
        host.daemon.post::<_, Value>("/swarm/unlock", key).await?;
    }
    Ok(())
}

/// Describes how the cluster is less healthy than `before` the restart of `host`, if it is.
async fn find_regression(
    client: &Client,
    host: &Host,
    before: &Baseline,
) -> Result<Option<String>, CliError> {
    // The manager may not have noticed the restart, so the new daemon is queried too.
    let own: StatusReport = host.daemon.get("/shoal/status").await?;
    if before.quorum && !own.quorum {
        return Ok(Some(
            "it does not reach a majority of the managers".to_owned(),
        ));
    }

    let status: StatusReport = client.get("/shoal/status").await?;
    Ok(before.regression(&status))
}

/// Returns the health that the cluster must regain after the restart of `node`. Damage left by an earlier upgrade never
/// becomes part of the baseline. While it lasts, only the node at which that upgrade stopped may be changed.
fn choose_baseline(
    unproven: Option<&Baseline>,
    status: &StatusReport,
    node: &str,
) -> Result<Baseline, String> {
    let damage = unproven.and_then(|earlier| Some((earlier, earlier.regression(status)?)));
    match damage {
        None => Ok(Baseline::new(status, node)),
        Some((earlier, _)) if earlier.node == node => Ok(earlier.clone()),
        Some((earlier, damage)) => {
            let suspect = status.nodes.iter().find(|other| other.id == earlier.node);
            let name = suspect.map_or(&earlier.node, |suspect| &suspect.hostname);
            Err(format!(
                "it was not upgraded, because the cluster has not recovered from the upgrade of {name}: {damage}"
            ))
        }
    }
}

/// Removes the stored baseline. A stale one is harmless while the cluster meets it, so a failure is only printed.
async fn forget_baseline(client: &Client) {
    if let Err(error) = Baseline::remove(client).await {
        let error = printable(&error.to_string());
        eprintln!("failed to remove the state of the last upgrade: {error}");
    }
}

/// Prints the version that runs. Fails if it is not the installed one.
async fn print_version(host: &Host) -> Result<(), CliError> {
    let response: Value = host.daemon.get("/version").await?;
    let version = response["Version"].as_str().unwrap_or_default();
    if version != host.facts.version {
        return Err(host.shell.error(format!(
            "the daemon still runs {version}; 'systemctl cat shoald' shows which binary its unit starts"
        )));
    }

    print(&printable(&format!(
        "{} runs shoal {version}.\n",
        host.shell.name
    )))
}

/// Refuses to restart a voter that the majority depends on because another voter is down.
fn check_restart(status: &StatusReport, node: &str) -> Result<(), String> {
    let down = status.unreachable_voters();
    let is_live_voter = status.voters.iter().any(|voter| voter == node) && is_ready(status, node);
    if is_live_voter && status.losses_tolerated == 0 && !down.is_empty() {
        let down = down.join(", ");
        return Err(format!(
            "the majority of the managers depends on it; bring {down} back first, or use --force"
        ));
    }
    Ok(())
}

fn is_ready(status: &StatusReport, node: &str) -> bool {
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
    fn status(down: &str, fields: Value) -> StatusReport {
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

    fn regression(before: &StatusReport, now: &StatusReport, node: &str) -> Option<String> {
        Baseline::new(before, node).regression(now)
    }

    #[test]
    fn a_problem_that_ends_does_not_hide_one_that_begins() {
        let with = |key: &str, message: &str| {
            let problems = json!([{"Key": key, "Message": message}]);
            status("", json!({"Warnings": [message], "Problems": problems}))
        };
        let before = with("standby/db", "the copy is 2m old");
        let older = with("standby/db", "the copy is 3m old");
        assert_eq!(regression(&before, &older, "a"), None);
        let other = with("port/a/80", "port 80");
        assert_eq!(regression(&before, &other, "a").unwrap(), "port 80");
    }

    #[test]
    fn a_second_run_does_not_take_the_damage_of_the_first_as_normal() {
        let healthy = status("", json!({}));
        let damaged = status("", json!({"Services": [{"Name": "web"}]}));
        let first = Baseline::new(&healthy, "w");
        let again = choose_baseline(Some(&first), &damaged, "w").unwrap();
        assert!(again.regression(&damaged).is_some() && again.regression(&healthy).is_none());
        let refusal = choose_baseline(Some(&first), &damaged, "a").unwrap_err();
        assert!(refusal.contains("upgrade of w: service web"), "{refusal}");
        let repaired = choose_baseline(Some(&first), &healthy, "a");
        assert_eq!(repaired, Ok(Baseline::new(&healthy, "a")));
    }

    #[test]
    fn only_new_problems_hold_up_an_upgrade() {
        let healthy = status("", json!({}));
        assert_eq!(regression(&healthy, &healthy, "a"), None);
        for (now, want, may_stay) in [
            (status("a", json!({})), "node a is down", false),
            (status("w", json!({})), "node w is down", true),
            (status("", json!({"Leases": [{}]})), "leases", false),
            (status("", json!({"Agree": false})), "not in sync", true),
            (
                status(
                    "",
                    json!({"Problems": [{"Key": "port/a/80", "Message": "port 80"}]}),
                ),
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
                regression(&healthy, &now, "a").unwrap().contains(want),
                "{want}"
            );
            assert_eq!(regression(&now, &now, "a").is_none(), may_stay, "{want}");
        }
    }
}

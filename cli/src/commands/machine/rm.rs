//! The command `shoal machine rm`.
//!
//! A machine forgets its node ID when it leaves. The context still has the ID, so a second run can finish the removal.

use serde_json::Value;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Info, Node, NodeState};
use shoal_protocol::status::StatusReport;

use super::cluster::Cluster;
use super::host::Host;
use crate::client::{Client, Remote, Target, escape};
use crate::commands::node;
use crate::commands::swarm::leave;
use crate::commands::volume::left_behind;
use crate::context::{ContextStore, KnownMachine};
use crate::error::CliError;
use crate::output::print;

mod evacuate;
mod voters;

/// Flags of `machine rm`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Volumes that were not moved stay on the machine's disk. After a failure, run the command again."
)]
pub(crate) struct RmArgs {
    /// Delete the standby copies, and the volumes that are left in /var/lib/shoal
    #[arg(long)]
    delete_data: bool,
    /// Continue even if tasks or volumes cannot move, or fewer voters remain; on the last machine, delete the cluster
    #[arg(short, long)]
    force: bool,
    /// Node that gets the volumes [default: the one with the most free disk space that accepts their tasks]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// ssh address of the machine; the user is root or may use sudo
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    machine: Remote,
}

/// Removes a machine from its cluster and from all contexts, and uninstalls shoal.
pub(super) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    let mut host = Host::open(Some(&args.machine))
        .await
        .map_err(|error| error.with("For a machine that is gone for good, use 'shoal node rm'."))?;
    if host.facts.is_member() {
        remove_from_cluster(client, &mut host, &args).await?;
    } else if let Some(node) = remembered_node(client, &args.machine)? {
        remove_node(client, &host, &node).await?;
    }
    forget(&args.machine, &host.facts.node)?;

    let request = if args.delete_data {
        "uninstall delete"
    } else {
        "uninstall keep"
    };
    let output = host.shell.request("uninstall shoal", request).await?;
    for line in output.lines() {
        host.shell.report(line);
    }
    print(&format!("{} is removed.\n", host.shell.name))
}

/// Moves data and tasks off a member, makes it leave, and removes its node.
async fn remove_from_cluster(
    client: &Client,
    host: &mut Host,
    args: &RmArgs,
) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    let Some(node) = cluster.node(&host.facts.node) else {
        return Err(host.shell.error(
            "it is a member of another cluster, or was removed from this one, and was not changed; choose its cluster \
             with --context, or run 'shoal leave --force' on it first",
        ));
    };
    cluster.remember(node, &args.machine)?;
    host.start().await?;

    if cluster.nodes.len() == 1 {
        if !args.force {
            return Err(host.shell.error(
                "it is the last machine; add --force to delete the cluster with its services and secrets",
            ));
        }
        return leave(host, "/swarm/leave?force=1").await;
    }

    let other;
    let client = if cluster.manager == node.id {
        other = other_manager(&cluster, host)?;
        &other
    } else {
        client
    };

    if !args.force {
        voters::check(&cluster.nodes, node).map_err(|loss| host.shell.error(loss.to_string()))?;
        check_standalone_containers(host, node).await?;
    }
    evacuate::run(client, host, node, args).await?;
    demote(client, host).await?;
    leave(host, "/swarm/leave").await?;
    remove_node(client, host, &node.id).await
}

fn other_manager(cluster: &Cluster, host: &Host) -> Result<Client, CliError> {
    let others: Vec<&Node> = cluster
        .nodes
        .iter()
        .filter(|node| node.id != host.facts.node)
        .filter(|node| node.spec.role == Role::Manager && node.status.state == NodeState::Ready)
        .collect();

    match others.iter().find_map(|node| cluster.login(node)) {
        Some(remote) => Ok(Client::new(Target::Ssh(remote.clone()))),
        None if others.is_empty() => Err(host.shell.error(
            "no other manager is ready; make one with 'shoal node promote', or remove the other nodes first",
        )),
        None => Err(host.shell.error(
            "no other manager's ssh address is known; run 'shoal context create' to add one",
        )),
    }
}

/// Fails if the node has containers of `docker run` but no engine. They stop when it leaves, and nothing restarts them
/// elsewhere.
async fn check_standalone_containers(host: &Host, node: &Node) -> Result<(), CliError> {
    if node.has_engine() {
        return Ok(());
    }

    let containers: Vec<Value> = host.daemon.get("/containers/json?all=1").await?;
    let names: Vec<&str> = containers
        .iter()
        .filter(|container| container["Labels"]["com.docker.swarm.task.id"].is_null())
        .filter_map(|container| container["Names"][0].as_str()?.strip_prefix('/'))
        .collect();
    if names.is_empty() {
        return Ok(());
    }

    Err(host.shell.error(format!(
        "these containers belong to no service and would be lost: {}; remove them, or add --force",
        names.join(", ")
    )))
}

/// Demotes the machine if it is a manager, and waits until the others no longer depend on its vote.
async fn demote(client: &Client, host: &Host) -> Result<(), CliError> {
    let mut node = node::read(client, &host.facts.node).await?;
    if node.spec.role == Role::Manager {
        node.spec.role = Role::Worker;
        node::write(client, &node).await?;
        host.shell.report(
            "demoted; the cluster's keys and join tokens are replaced, so make a new backup",
        );
    }

    host.wait(async || {
        let is_needed = is_still_needed(client, host, &node.id).await?;
        Ok(is_needed.then(|| "the other managers have not taken over".to_owned()))
    })
    .await
}

/// Reports whether the node still acts as a manager, or the remaining voters have not yet taken over.
async fn is_still_needed(client: &Client, host: &Host, id: &str) -> Result<bool, CliError> {
    let status: StatusReport = client.get("/shoal/status").await?;
    let is_voter = status.voters.iter().any(|voter| voter == id);
    let has_voter_problem = status
        .problems
        .iter()
        .any(|problem| problem.key == "voters");
    if !status.quorum || is_voter || has_voter_problem {
        return Ok(true);
    }

    let info: Info = host.daemon.get("/info").await?;
    Ok(info.swarm.control_available)
}

async fn leave(host: &Host, path: &str) -> Result<(), CliError> {
    let left = host.daemon.post_and_wait(path, leave::LEAVE_TIMEOUT).await;
    left.map_err(|error| host.shell.error(format!("failed to leave: {error}")))?;
    host.shell.report("left the cluster");
    Ok(())
}

/// Returns the machine's node ID according to the context in use, unless it was the last machine of its cluster.
fn remembered_node(client: &Client, remote: &Remote) -> Result<Option<String>, CliError> {
    let mut contexts = ContextStore::locate()?.list();
    if let Target::Context(name) = client.target() {
        contexts.retain(|context| context.name == *name && context.machines.len() > 1);
    }
    let mut machines = contexts.into_iter().flat_map(|context| context.machines);
    Ok(machines
        .find(|known| known.host == remote.to_string())
        .map(|known| known.node))
}

/// Removes a node that has left. The removal is not forced: if the node still responds, the ssh address pointed to
/// another machine.
async fn remove_node(client: &Client, host: &Host, id: &str) -> Result<(), CliError> {
    let warnings = left_behind(client, id).await;

    let path = format!("/nodes/{}", escape(id));
    host.wait(async || match client.delete(&path).await {
        Err(error) if !error.is_not_found() => Err(error),
        Ok(()) | Err(_) => Ok(None),
    })
    .await?;

    for warning in warnings {
        eprintln!("{warning}");
    }
    Ok(())
}

/// Removes the machine from all contexts, and removes the contexts that have no other machine.
fn forget(remote: &Remote, node: &str) -> Result<(), CliError> {
    let store = ContextStore::locate()?;
    let is_other = |known: &KnownMachine| known.host != remote.to_string() && known.node != node;

    for context in store.list() {
        if !context.machines.iter().any(is_other) {
            store.remove(&context.name)?;
        } else if !context.machines.iter().all(is_other) {
            store.update(&context.name, &context.cluster, |stored| {
                stored.machines.retain(is_other)
            })?;
        }
    }
    Ok(())
}

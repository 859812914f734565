//! Moves the tasks of a node, and the volumes that services need, to other nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde_json::json;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Node, NodeDisk, NodeState, NodeVolumes, Service, Task};
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::spec::templates::{TaskContext, volume_names};
use shoal_protocol::spec::{Availability, ModeKind};

use super::RmArgs;
use crate::client::{Client, escape};
use crate::commands::cluster::status::read_disks;
use crate::commands::machine::host::Host;
use crate::commands::{node, tasks, volume};
use crate::error::CliError;
use crate::filter::{Filter, query};

/// Maximum number of nodes that are tried as the destination of one volume.
const DESTINATIONS_MAX: usize = 16;

/// Drains the node and moves its volumes away. With `--force`, whatever cannot move is only reported.
pub(super) async fn run(
    client: &Client,
    host: &Host,
    node: &Node,
    args: &RmArgs,
) -> Result<(), CliError> {
    let to = match &args.to {
        Some(name) => Some(node::read(client, name).await?),
        None => None,
    };

    let mut node = node::read(client, &node.id).await?;
    if node.spec.availability != Availability::Drain {
        node.spec.availability = Availability::Drain;
        node::write(client, &node).await?;
    }
    host.shell.report("draining");

    let mut obstacles = move_volumes(client, host, to.as_ref()).await?;
    if obstacles.is_empty() {
        obstacles = wait_for_tasks(client, host).await?;
    }
    for obstacle in &obstacles {
        host.shell.report(obstacle);
    }

    if obstacles.is_empty() || args.force {
        return Ok(());
    }
    Err(host.shell.error(format!(
        "it is drained, but still a member; fix this and run the command again, add --force to continue, or run \
         'shoal node update --availability active {}' to undo the drain",
        node.description.hostname
    )))
}

/// Moves the volumes that services need. Returns the reasons why some could not be moved.
async fn move_volumes(
    client: &Client,
    host: &Host,
    to: Option<&Node>,
) -> Result<Vec<String>, CliError> {
    let id = &host.facts.node;
    let services: Vec<Service> = client.get("/services").await?;
    let mut tried = BTreeSet::new();
    let mut obstacles = Vec::new();

    // A move also takes the other volumes of its tasks, so the list is read again after each move.
    loop {
        let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;
        let Some(own) = nodes
            .iter()
            .find(|node| node.id == *id && node.error.is_empty())
        else {
            return Ok(vec![
                "its node does not list its volumes; see 'shoal status'".to_owned(),
            ]);
        };
        let mut needed = needed_volumes(own, &nodes, &services).into_iter();
        let Some(name) = needed.find(|name| tried.insert((*name).to_owned())) else {
            return Ok(obstacles);
        };

        if let Some(volume) = name.strip_suffix(COPY_SUFFIX) {
            obstacles.push(format!(
                "it has the only reachable copy of volume {volume}; run 'shoal volume promote {volume}'"
            ));
            continue;
        }
        let destinations = match to {
            Some(node) => vec![node.clone()],
            None => destinations(client).await?,
        };
        obstacles.extend(move_volume(client, host, name, &destinations).await?);
    }
}

/// Returns the volumes and standby copies of a node that the cluster depends on. That excludes volumes that each node
/// has for its own tasks, and volumes whose files are on a remote server.
fn needed_volumes<'a>(
    own: &'a NodeVolumes,
    nodes: &[NodeVolumes],
    services: &[Service],
) -> Vec<&'a str> {
    let others = nodes.iter().filter(|node| node.id != own.id);
    let elsewhere: BTreeSet<&str> = others
        .flat_map(|node| &node.volumes)
        .map(|volume| &*volume.name)
        .collect();
    let mounted: BTreeSet<String> = services.iter().flat_map(mounted_volumes).collect();

    let mut needed = Vec::new();
    for volume in own
        .volumes
        .iter()
        .filter(|volume| volume.options.is_empty())
    {
        let name = volume.name.trim_end_matches(COPY_SUFFIX);
        if volume.is_needed || mounted.contains(name) && !elsewhere.contains(name) {
            needed.push(&*volume.name);
        }
    }
    needed
}

/// Returns the names of the volumes that follow a service's tasks from node to node.
fn mounted_volumes(service: &Service) -> BTreeSet<String> {
    let slots = match service.spec.mode.kind() {
        ModeKind::Replicated { replicas } => 1..=replicas.max(1),
        ModeKind::ReplicatedJob { .. } => 0..=0,
        ModeKind::Global | ModeKind::GlobalJob => return BTreeSet::new(),
    };

    let mut names = BTreeSet::new();
    for slot in slots {
        let context = TaskContext {
            service_id: service.id.clone(),
            service_name: service.spec.name.clone(),
            service_labels: service.spec.labels.clone(),
            slot: slot.to_string(),
            ..TaskContext::default()
        };
        names.extend(volume_names(
            &service.spec.task_template.container_spec.mounts,
            &context,
        ));
    }
    names
}

/// Returns the nodes that accept tasks, in descending order of free disk space.
async fn destinations(client: &Client) -> Result<Vec<Node>, CliError> {
    let disks = read_disks(client).await?;

    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.retain(|node| {
        node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
    });
    nodes.sort_by_cached_key(|node| Reverse(free_bytes(&disks, node)));
    nodes.truncate(DESTINATIONS_MAX);
    Ok(nodes)
}

fn free_bytes(disks: &[NodeDisk], node: &Node) -> Option<u64> {
    let report = disks.iter().find(|report| report.id == node.id)?;
    Some(report.disk?.free_bytes)
}

/// Moves a volume to the first node that accepts it. Returns the refusals if none does.
async fn move_volume(
    client: &Client,
    host: &Host,
    name: &str,
    destinations: &[Node],
) -> Result<Option<String>, CliError> {
    let path = format!("/shoal/volumes/{}/move", escape(name));
    let mut refusals = format!("no other active node accepts volume {name}");

    for node in destinations {
        let body = json!({"From": host.facts.node, "To": node.id});
        match volume::follow(client, &path, &body, false).await {
            Ok(_) => {
                host.shell.report(format!(
                    "moved volume {name} to {}",
                    node.description.hostname
                ));
                return Ok(None);
            }
            Err(CliError::Daemon {
                status: 400 | 409,
                message,
            }) => refusals.extend(["\n  ", &message]),
            Err(error) => {
                return Err(host.shell.error(format!(
                    "failed to move volume {name}: {error}; run the same command again"
                )));
            }
        }
    }
    Ok(Some(refusals))
}

/// Waits until each task of the node has stopped or is known to be stuck. Describes the tasks that remain.
async fn wait_for_tasks(client: &Client, host: &Host) -> Result<Vec<String>, CliError> {
    // Ignore a timeout: the list of remaining tasks is more informative than its error.
    let _ = host
        .wait(async || {
            let tasks = live_tasks(client, host).await?;
            let is_draining = !tasks.iter().all(is_stuck);
            Ok(is_draining.then(String::new))
        })
        .await;

    let services: Vec<Service> = client.get("/services").await?;
    let remaining = live_tasks(client, host).await?;
    Ok(remaining
        .iter()
        .map(|task| describe_remaining(task, &services))
        .collect())
}

/// Returns the tasks of the node that have not stopped yet.
async fn live_tasks(client: &Client, host: &Host) -> Result<Vec<Task>, CliError> {
    let path = format!("/tasks?{}", query(&[Filter::new("node", &host.facts.node)]));
    let mut tasks: Vec<Task> = client.get(&path).await?;
    tasks.retain(|task| task.status.state <= TaskState::Running);
    Ok(tasks)
}

/// Reports whether a task is meant to keep running on the drained node, with an error that says why.
fn is_stuck(task: &Task) -> bool {
    task.desired_state == TaskState::Running && !task.status.err.is_empty()
}

fn describe_remaining(task: &Task, services: &[Service]) -> String {
    let service = services
        .iter()
        .find(|service| service.id == task.service_id);
    let name = service.map_or(&task.service_id, |service| &service.spec.name);

    let reason = if is_stuck(task) {
        &task.status.err
    } else {
        "it has not stopped yet"
    };
    format!("{name}.{} keeps running: {reason}", tasks::slot_name(task))
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn only_what_services_would_miss_has_to_move() {
        for (case, volume, elsewhere, mode, source, want) in [
            (
                "the data of a removed service",
                json!({"Name": "db", "IsNeeded": true}),
                "db",
                "Replicated",
                "other",
                true,
            ),
            (
                "a volume without a record",
                json!({"Name": "db"}),
                "",
                "Replicated",
                "db",
                true,
            ),
            (
                "that of a slot",
                json!({"Name": "db-1"}),
                "db-2",
                "Replicated",
                "db-{{.Task.Slot}}",
                true,
            ),
            (
                "a cache on each node",
                json!({"Name": "cache"}),
                "cache",
                "Replicated",
                "cache",
                false,
            ),
            (
                "that of a global service",
                json!({"Name": "agent"}),
                "",
                "Global",
                "agent",
                false,
            ),
            (
                "one that no service mounts",
                json!({"Name": "old"}),
                "",
                "Replicated",
                "db",
                false,
            ),
            (
                "files on a server",
                json!({"Name": "db", "Options": {"type": "nfs"}}),
                "",
                "Replicated",
                "db",
                false,
            ),
            (
                "a copy",
                json!({"Name": "db@standby"}),
                "db",
                "Replicated",
                "db",
                false,
            ),
            (
                "the copy of a lost volume",
                json!({"Name": "db@standby"}),
                "",
                "Replicated",
                "db",
                true,
            ),
        ] {
            let nodes = json!([{"ID": "a", "Volumes": [volume]}, {"ID": "b", "Volumes": [{"Name": elsewhere}]}]);
            let nodes: Vec<NodeVolumes> = from_value(nodes).unwrap();
            let container =
                json!({"Mounts": [{"Type": "volume", "Source": source, "Target": "/v"}]});
            let service =
                json!({"Spec": {"Mode": {mode: {}}, "TaskTemplate": {"ContainerSpec": container}}});
            let needed = needed_volumes(&nodes[0], &nodes, &[from_value(service).unwrap()]);
            assert_eq!(!needed.is_empty(), want, "{case}");
        }
    }
}

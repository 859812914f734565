//! Chooses the tasks to move, based on the number of tasks on each node.
//!
//! A task moves if the scheduler would place it on a node that has at least two fewer tasks of the service than its
//! current node, or one fewer and less to do overall. Each move lowers the sum of the squares of the first numbers, or
//! keeps that and lowers the one of the totals, so rebalancing terminates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::Event;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::node_loss::NODE;
use shoal_protocol::spec::{
    Availability, GenericResources, ModeKind, Mount, NodeNetwork, PublishMode, RestartCondition,
    ServiceSpec,
};
use shoal_protocol::value::{ServiceObject, SlotTask, TaskMove, UpdateState};
use shoal_protocol::{NodeId, ServiceId, TaskState};

use crate::scheduler::{self, Cluster, Request, TaskResources};
use crate::state::store::Store;
use crate::storage::data::class;

/// The running tasks of a service that have not moved yet, by node.
type Replicas<'a> = BTreeMap<NodeId, Vec<(SlotName, &'a SlotTask)>>;

/// The reason why the tasks of a service must stay where they are.
#[derive(Debug, thiserror::Error)]
pub(super) enum Immovable {
    #[error("its record cannot be read")]
    Unreadable,
    #[error("it is not a replicated service")]
    NotReplicated,
    #[error(
        "its tasks have data on their nodes; run 'shoal service move' to move tasks with their volumes"
    )]
    Stateful,
    #[error("clients reach its only task at the address of its node")]
    ReachedAtNode,
    #[error("the label {NODE} pins it to one node; remove that label first")]
    RequestedNode,
    #[error("its update is not complete")]
    Updating,
    #[error("not all of its tasks are running; see 'shoal service ps {service}'")]
    NotRunning { service: String },
}

/// Returns up to `limit` moves in their order, or the reason why the service's tasks must stay. Tasks only move to
/// nodes for which `may_get` holds. The moves are counted in `cluster`.
pub(super) fn plan(
    service: ServiceId,
    store: &Store,
    cluster: &mut Cluster,
    may_get: impl Fn(NodeId) -> bool,
    limit: usize,
) -> Result<Vec<TaskMove>, Immovable> {
    let (Some(object), Some(spec)) = (store.service(service), store.service_spec(service)) else {
        return Err(Immovable::Unreadable);
    };
    let mut replicas = movable_replicas(service, object, spec, store, cluster)?;

    let mut request = Request::new(service, &spec.task_template, &object.ports);
    let mut moves = Vec::new();
    while moves.len() < limit
        && let Some(next) = next_move(&mut request, &mut replicas, cluster, &may_get)
    {
        moves.push(next);
    }
    Ok(moves)
}

/// Returns the tasks of a service by node, if it is stateless, is not being updated, and all of its replicas run.
fn movable_replicas<'a>(
    service: ServiceId,
    object: &ServiceObject,
    spec: &ServiceSpec,
    store: &'a Store,
    cluster: &Cluster,
) -> Result<Replicas<'a>, Immovable> {
    let ModeKind::Replicated { replicas: wanted } = spec.mode.kind() else {
        return Err(Immovable::NotReplicated);
    };
    let mounts = &spec.task_template.container_spec.mounts;
    if mounts.iter().any(may_be_missing_elsewhere) {
        return Err(Immovable::Stateful);
    }
    if wanted == 1 && spec.task_template.restart_policy.condition == RestartCondition::None {
        return Ok(Replicas::new()); // a move would repeat its work
    }
    if wanted == 1 && is_reached_at_node(spec) {
        return Err(Immovable::ReachedAtNode);
    }
    if spec.requested_node().is_some() {
        return Err(Immovable::RequestedNode);
    }
    if is_updating(service, object, spec, store) {
        return Err(Immovable::Updating);
    }

    let mut replicas = Replicas::new();
    for (name, slot) in store.slots(service) {
        for task in slot.current() {
            let node = running_on(task, store, cluster).ok_or_else(|| not_running(spec))?;
            if !class::of_task(store, service, name, task).moves_on(Event::Rebalance) {
                return Err(Immovable::Stateful);
            }
            replicas.entry(node).or_default().push((name, task));
        }
    }

    let running: u64 = replicas.values().map(|tasks| tasks.len() as u64).sum();
    if running != wanted {
        return Err(not_running(spec));
    }
    Ok(replicas)
}

/// Returns true for a volume, even one that is only read, unless each task gets its files from a deployment's archive.
fn may_be_missing_elsewhere(mount: &Mount) -> bool {
    let is_sent = mount.archive().is_some() && mount.read_only && !mount.is_named_volume();
    mount.kind == MountKind::Volume && !is_sent
}

/// Returns true if tasks listen on the ports of their own node, so that a move changes their address.
fn is_reached_at_node(spec: &ServiceSpec) -> bool {
    let mut ports = spec.endpoint_spec.ports.iter();
    ports.any(|port| port.publish_mode == PublishMode::Host)
        || spec.task_template.node_network() == NodeNetwork::Host
}

/// Returns the node of a task, if the node is ready and the task runs.
fn running_on(task: &SlotTask, store: &Store, cluster: &Cluster) -> Option<NodeId> {
    let node = task.node?;
    let is_ready = cluster.nodes.get(&node)?.ready;
    let report = store.report(node, task.id)?;
    (is_ready && report.state == TaskState::Running).then_some(node)
}

fn not_running(spec: &ServiceSpec) -> Immovable {
    Immovable::NotRunning {
        service: spec.name.clone(),
    }
}

fn is_updating(
    service: ServiceId,
    object: &ServiceObject,
    spec: &ServiceSpec,
    store: &Store,
) -> bool {
    if let Some(progress) = object.progress_of_update(store.progress(service)) {
        return !matches!(
            progress.state,
            UpdateState::Completed | UpdateState::RollbackCompleted
        );
    }

    // An update that was just written has no progress yet.
    let mut tasks = store.slots(service).flat_map(|(_, slot)| slot.current());
    if !tasks.any(|task| task.index < object.update_index()) {
        return false;
    }
    let previous = object
        .previous_spec
        .as_deref()
        .and_then(|json| ServiceSpec::read(json).ok());
    previous.is_some_and(|old| !old.has_same_tasks(spec))
}

/// Chooses the next move and counts it in `cluster`. Returns `None` if no move would improve the spread.
fn next_move(
    request: &mut Request<'_>,
    replicas: &mut Replicas<'_>,
    cluster: &mut Cluster,
    may_get: impl Fn(NodeId) -> bool,
) -> Option<TaskMove> {
    let service = request.service;
    let counts = cluster.tasks_of(service).clone();

    for from in sources(request, replicas, cluster) {
        let (slot, task) = *replicas.get(&from)?.last()?;

        // Ask the scheduler where it would place the task if that were not on its node.
        cluster.vacate(from, service, resources(request, &task.generic));
        request.staying.clone_from(cluster.tasks_of(service));
        request.avoid = cluster
            .nodes
            .keys()
            .copied()
            .filter(|node| *node != from && !may_get(*node))
            .collect();

        match scheduler::place(request, cluster) {
            // `avoid` only ranks nodes last, so the scheduler may still have chosen one of them.
            Ok(to) if may_get(to) && evens_out(&counts, from, to, cluster) => {
                scheduler::assign(request, to, cluster);
                replicas.get_mut(&from)?.pop();
                return Some(TaskMove {
                    slot,
                    task: task.id,
                    from,
                    to,
                });
            }
            Ok(_) | Err(_) => cluster.occupy(from, service, resources(request, &task.generic)),
        }
    }
    None
}

/// Returns whether a move spreads the service better, or equally well and the cluster's tasks better. The task is among
/// the `counts` of its service, but not in `cluster`.
fn evens_out(counts: &BTreeMap<NodeId, u64>, from: NodeId, to: NodeId, cluster: &Cluster) -> bool {
    let on_source = counts.get(&from).copied().unwrap_or(0);
    let on_target = counts.get(&to).copied().unwrap_or(0);
    let (source, target) = (&cluster.nodes[&from], &cluster.nodes[&to]);

    let relieves_source =
        target.per_1000_cores(target.usage.tasks + 1) <= source.per_1000_cores(source.usage.tasks);
    on_target + 2 <= on_source || (on_target < on_source && relieves_source)
}

/// Returns the fullest node in each group of the placement preferences, the fullest first. Paused nodes keep their
/// tasks.
fn sources(request: &Request<'_>, replicas: &Replicas<'_>, cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = replicas
        .iter()
        .filter(|(_, tasks)| !tasks.is_empty())
        .map(|(node, _)| *node)
        .collect();
    nodes.sort_by_key(|id| {
        let node = &cluster.nodes[id];
        Reverse((replicas[id].len(), node.per_1000_cores(node.usage.tasks)))
    });

    let mut groups = BTreeSet::new();
    nodes.retain(|id| {
        let node = cluster
            .nodes
            .get(id)
            .filter(|node| node.availability == Availability::Active);
        node.is_some_and(|node| groups.insert(request.groups_of(node)))
    });
    nodes
}

fn resources<'a>(request: &'a Request<'_>, generic: &'a GenericResources) -> TaskResources<'a> {
    TaskResources {
        reservations: &request.reservations,
        ports: request.ports,
        generic,
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::validate::read_template;

    use super::*;
    use crate::scheduler::Node;

    #[test]
    fn tasks_move_only_where_the_scheduler_would_place_them() {
        let zones =
            r#""Placement":{"Preferences":[{"Spread":{"SpreadDescriptor":"node.labels.zone"}}]}"#;
        for (name, template, before, want, moves) in [
            ("all on one node", "", [6, 0, 0], [2, 2, 2], 4),
            ("as even as they get", "", [2, 1, 1], [2, 1, 1], 0),
            ("a single replica", "", [1, 0, 0], [1, 0, 0], 0),
            (
                "a constraint",
                r#""Placement":{"Constraints":["node.labels.zone==b"]}"#,
                [0, 4, 0],
                [0, 2, 2],
                2,
            ),
            (
                "little room",
                r#""Resources":{"Reservations":{"MemoryBytes":1}}"#,
                [6, 0, 0],
                [4, 1, 1],
                2,
            ),
            ("even zones stay even", zones, [4, 2, 2], [4, 2, 2], 0),
            ("within a zone", zones, [4, 4, 0], [4, 2, 2], 2),
        ] {
            let node = |zone: &str, memory_bytes| Node {
                labels: [("zone".to_owned(), zone.to_owned())].into(),
                memory_bytes,
                ..Node::default()
            };
            let mut cluster = Cluster::new(
                (0..)
                    .map(NodeId)
                    .zip([node("a", 6), node("b", 1), node("b", 1)])
                    .collect(),
            );
            let template = read_template(&format!("{{{template}}}")).unwrap();
            let mut request = Request::new(ServiceId(1), &template, &[]);
            let task = SlotTask::default();
            let mut replicas = Replicas::new();
            for node in (0..)
                .map(NodeId)
                .zip(before)
                .flat_map(|(node, count)| std::iter::repeat_n(node, count))
            {
                scheduler::assign(&request, node, &mut cluster);
                replicas
                    .entry(node)
                    .or_default()
                    .push((SlotName::Replica(1), &task));
            }
            let made = std::iter::from_fn(|| {
                next_move(&mut request, &mut replicas, &mut cluster, |_| true)
            })
            .count();
            let after = [0, 1, 2].map(|node| cluster.nodes[&NodeId(node)].usage.tasks);
            assert_eq!((after, made), (want, moves), "{name}");
        }
    }

    #[test]
    fn host_ports_and_the_host_network_tie_clients_to_a_node() {
        let port = |mode| {
            format!(
                r#""EndpointSpec": {{"Ports": [{{"TargetPort": 80, "PublishMode": "{mode}"}}]}}"#
            )
        };
        let network = |name| format!(r#""TaskTemplate": {{"Networks": [{{"Target": "{name}"}}]}}"#);
        for (fields, is_tied) in [
            (port("host"), true),
            (port("ingress"), false),
            (network("host"), true),
            (network("shop"), false),
        ] {
            let spec = shoal_protocol::json::read(&format!("{{{fields}}}")).unwrap();
            assert_eq!(is_reached_at_node(&spec), is_tied, "{fields}");
        }
    }

    #[test]
    fn only_a_volume_of_sent_files_lets_a_task_move() {
        let sent = r#""VolumeOptions": {"Labels": {"shoal.stack.files": "html"}}"#;
        for (fields, stays) in [
            (format!(r#""ReadOnly": true, {sent}"#), false),
            (format!(r#""ReadOnly": false, {sent}"#), true),
            (
                format!(r#""ReadOnly": true, "Source": "html", {sent}"#),
                true,
            ),
            (r#""ReadOnly": true"#.to_owned(), true),
        ] {
            let json = format!(r#"{{"Type": "volume", {fields}}}"#);
            let mount = shoal_protocol::json::read(&json).unwrap();
            assert_eq!(may_be_missing_elsewhere(&mount), stays, "{fields}");
        }
    }
}

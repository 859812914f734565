//! Chooses the tasks to move, by their number on each node.
//!
//! A task moves if the scheduler would place it on a node that has at least two tasks of the service fewer than its
//! own. Each such move lowers the sum of the squares of these numbers, so the moves come to an end.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::node_loss::NODE;
use shoal_protocol::spec::{Availability, GenericResources, ModeKind, ServiceSpec};
use shoal_protocol::value::{ServiceObject, SlotTask, TaskMove, UpdateState};
use shoal_protocol::{NodeId, ServiceId, TaskState};

use crate::scheduler::{self, Cluster, Request, TaskResources};
use crate::store::Store;

/// The running tasks of a service that have not moved yet, by node.
type Replicas<'a> = BTreeMap<NodeId, Vec<(SlotName, &'a SlotTask)>>;

/// Returns up to `limit` moves in their order, or the reason why the service's tasks must stay. Tasks only move to
/// nodes for which `may_get` holds. The moves are counted in `cluster`.
pub(super) fn plan(
    service: ServiceId,
    store: &Store,
    cluster: &mut Cluster,
    may_get: impl Fn(NodeId) -> bool,
    limit: usize,
) -> Result<Vec<TaskMove>, String> {
    let (object, spec) = store
        .service(service)
        .zip(store.service_spec(service))
        .ok_or("its record cannot be read")?;
    let mut replicas = movable_replicas(service, object, spec, store, cluster)?;
    let mut request = Request::new(service, &spec.task_template, &object.ports);
    Ok(
        std::iter::from_fn(|| next_move(&mut request, &mut replicas, cluster, &may_get))
            .take(limit)
            .collect(),
    )
}

fn movable_replicas<'a>(
    service: ServiceId,
    object: &ServiceObject,
    spec: &ServiceSpec,
    store: &'a Store,
    cluster: &Cluster,
) -> Result<Replicas<'a>, String> {
    const HAS_DATA: &str =
        "its tasks have data on their nodes; 'shoal service move' moves tasks with their volumes";
    let ModeKind::Replicated { replicas: wanted } = spec.mode.kind() else {
        return Err("it is not a replicated service".to_owned());
    };
    if spec
        .task_template
        .container_spec
        .mounts
        .iter()
        .any(|mount| mount.kind == MountKind::Volume)
    {
        return Err(HAS_DATA.to_owned());
    }
    if spec.requested_node().is_some() {
        return Err(format!(
            "its label {NODE} asks for one node; remove that label first"
        ));
    }
    if is_updating(service, object, spec, store) {
        return Err("its update is not complete".to_owned());
    }
    let not_running = || {
        format!(
            "not all of its tasks run; see 'shoal service ps {}'",
            spec.name
        )
    };
    let mut replicas = Replicas::new();
    for (name, task) in store
        .slots(service)
        .flat_map(|(name, slot)| slot.current().map(move |task| (name, task)))
    {
        let node = task
            .node
            .filter(|node| cluster.nodes.get(node).is_some_and(|node| node.ready));
        let node = node.ok_or_else(not_running)?;
        let report = store
            .report(node, task.id)
            .filter(|report| report.state == TaskState::Running);
        if report.ok_or_else(not_running)?.keeps_data {
            return Err(HAS_DATA.to_owned());
        }
        replicas.entry(node).or_default().push((name, task));
    }
    if replicas
        .values()
        .map(|tasks| tasks.len() as u64)
        .sum::<u64>()
        != wanted
    {
        return Err(not_running());
    }
    Ok(replicas)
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
    let previous = || ServiceSpec::read(object.previous_spec.as_deref()?).ok();
    let mut tasks = store.slots(service).flat_map(|(_, slot)| slot.current());
    tasks.any(|task| task.index < object.update_index())
        && previous().is_some_and(|old| !old.has_same_tasks(spec))
}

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
        cluster.vacate(from, service, resources(request, &task.generic));
        request.staying.clone_from(cluster.tasks_of(service));
        request.avoid = cluster
            .nodes
            .keys()
            .copied()
            .filter(|node| *node != from && !may_get(*node))
            .collect();
        let count = |node| counts.get(&node).copied().unwrap_or(0);
        match scheduler::place(request, cluster) {
            Ok(to) if may_get(to) && count(to) + 2 <= count(from) => {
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

/// Returns the fullest node in each group of the placement preferences, the fullest first. Paused nodes keep their
/// tasks.
fn sources(request: &Request<'_>, replicas: &Replicas<'_>, cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = replicas
        .iter()
        .filter(|(_, tasks)| tasks.len() > 1)
        .map(|(node, _)| *node)
        .collect();
    nodes.sort_by_key(|node| Reverse(replicas[node].len()));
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
}

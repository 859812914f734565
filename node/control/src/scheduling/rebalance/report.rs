//! Reports to users what a rebalancing does or would do, and which services need one.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use shoal_protocol::docker_api::{PlannedMove, RebalanceStatus};
use shoal_protocol::spec::Availability;
use shoal_protocol::spec::rebalance::is_automatic;
use shoal_protocol::value::{Rebalance, RebalanceState, TaskMove};
use shoal_protocol::{NodeId, ServiceId};

use super::moves;
use crate::scheduler::Cluster;
use crate::state::store::Store;
use crate::status::findings::Findings;

/// Upper bound on the moves that a dry run lists. A rebalancing makes all of them.
const LISTED_MOVES_MAX: usize = 200;

/// Upper bound on the services that `status` names for running on one node.
const LISTED_SERVICES_MAX: usize = 20;

/// The difference in tasks from which `status` calls two nodes uneven, if one also has twice the load of the other.
const UNEVEN_TASKS_MIN: u64 = 10;

/// Returns the state of a service's rebalancing or, if none is active, the moves that one would make.
pub(crate) fn status(
    service: ServiceId,
    store: &Store,
    cluster: impl FnOnce() -> Cluster,
) -> RebalanceStatus {
    let last = store
        .service(service)
        .and_then(|object| object.rebalance.as_ref());
    let active = last.filter(|last| last.is_active());

    let moves = match active {
        Some(active) => Ok(Vec::from_iter(active.moving())),
        None => moves::plan(service, store, &mut cluster(), |_| true, LISTED_MOVES_MAX),
    };
    let (moves, refusal) = match moves {
        Ok(moves) => (moves, String::new()),
        Err(reason) => (Vec::new(), reason.to_string()),
    };

    let name = store.service_spec(service).map_or("", |spec| &spec.name);
    RebalanceStatus {
        active: active.is_some(),
        moves: moves
            .iter()
            .map(|moving| describe_move(moving, name, store))
            .collect(),
        refusal,
        moved: last.map(|last| last.moved),
        error: last.and_then(failure).unwrap_or_default().to_owned(),
    }
}

fn describe_move(moving: &TaskMove, name: &str, store: &Store) -> PlannedMove {
    let TaskMove { slot, from, to, .. } = moving;
    PlannedMove {
        task: format!("{name}.{slot}"),
        from: store.hostname_or_id(*from),
        to: store.hostname_or_id(*to),
    }
}

/// Reports services whose replicas share one node although others could run some, services whose automatic
/// rebalancing has stopped after a failure, and an uneven cluster.
pub(crate) fn check(store: &Store, cluster: impl FnOnce() -> Cluster, findings: &mut Findings) {
    let mut cluster = LazyCell::new(cluster);
    let mut listed = 0;

    for (id, object, spec) in store.services() {
        let name = &spec.name;
        if let Some(reason) = object.rebalance.as_ref().and_then(failure)
            && is_automatic(spec)
        {
            findings.note(format!(
                "{name} is no longer rebalanced: {reason}; run 'shoal service rebalance {name}' to resume"
            ));
        }

        if let Some(node) = shared_node(id, store)
            && listed < LISTED_SERVICES_MAX
            && moves::plan(id, store, &mut cluster, |_| true, 1)
                .is_ok_and(|moves| !moves.is_empty())
        {
            listed += 1;
            findings.note(format!(
                "all replicas of {name} run on {}, although other nodes are free; run \
                 'shoal service rebalance {name}' to spread them",
                store.hostname_or_id(node)
            ));
        }
    }

    if listed == 0 && store.all_slots().nth(UNEVEN_TASKS_MIN as usize).is_some() {
        findings.notes.extend(uneven_note(store, &mut cluster));
    }
}

/// Describes a cluster in which one node has far more tasks than another, if a rebalancing would change that.
fn uneven_note(store: &Store, cluster: &mut Cluster) -> Option<String> {
    let active = cluster
        .nodes
        .iter()
        .filter(|(_, node)| node.ready && node.availability == Availability::Active);
    let loads =
        active.map(|(id, node)| (node.per_1000_cores(node.usage.tasks), node.usage.tasks, *id));
    let (least, few, emptiest) = loads.clone().min()?;
    let (most, many, fullest) = loads.max()?;
    if most < least.saturating_mul(2) || many < few + UNEVEN_TASKS_MIN {
        return None;
    }

    let services: BTreeSet<ServiceId> = store
        .slots_on(fullest)
        .map(|(service, ..)| service)
        .collect();
    let would_move = services.into_iter().any(|id| {
        moves::plan(id, store, cluster, |_| true, 1).is_ok_and(|moves| !moves.is_empty())
    });
    would_move.then(|| format!(
        "node {} runs {many} tasks, and {} only {few}; run 'shoal service rebalance' to spread them",
        store.hostname_or_id(fullest), store.hostname_or_id(emptiest)
    ))
}

/// Returns the node that has all placed tasks of a service, if there are at least two of them.
fn shared_node(service: ServiceId, store: &Store) -> Option<NodeId> {
    let mut nodes = store
        .slots(service)
        .flat_map(|(_, slot)| slot.current())
        .filter_map(|task| task.node)
        .peekable();

    let first = nodes.next()?;
    let is_shared = nodes.peek().is_some() && nodes.all(|other| other == first);
    is_shared.then_some(first)
}

fn failure(rebalance: &Rebalance) -> Option<&str> {
    if let RebalanceState::Failed(reason) = &rebalance.state {
        Some(reason)
    } else {
        None
    }
}

//! Writes provisional tasks into their slots once there is a quorum again, so that they keep running. From then on they
//! are updated, moved and restarted like any other task.

use shoal_protocol::record::SlotName;
use shoal_protocol::value::{SLOT_TASKS_MAX, Slot, SlotTask};
use shoal_protocol::{ServiceId, TaskState};

use crate::scheduler::Cluster;
use crate::scheduling::orchestrator::Reason;
use crate::scheduling::orchestrator::slot::{current_positions, forget_unplaced, stop};
use crate::state::store::{ProvisionalEntry, Store};

/// Returns the new contents of those slots of a service that adopt a provisional task.
pub fn adopt(store: &Store, service: ServiceId, cluster: &Cluster) -> Vec<(SlotName, Slot)> {
    if !store.has_provisional_tasks() {
        return Vec::new();
    }

    let mut adopting = Vec::new();
    for (name, slot) in store.written_slots(service) {
        if let Some(slot) = adopt_into(
            store,
            slot,
            store.provisional_in_slot(service, name),
            cluster,
        ) {
            adopting.push((name, slot));
        }
    }
    adopting
}

/// Returns the slot with a provisional task in place of its current tasks. Returns `None` unless all of those are out
/// of service and a provisional task can be adopted.
fn adopt_into(
    store: &Store,
    slot: &Slot,
    provisional_tasks: &[ProvisionalEntry],
    cluster: &Cluster,
) -> Option<Slot> {
    let needs_task = slot.current().next().is_some()
        && slot
            .current()
            .all(|task| is_out_of_service(store, task, cluster));
    if !needs_task {
        return None;
    }

    // Of several, choose the one that `withdrawal` keeps: the one on the node with the lowest ID.
    let provisional = provisional_tasks
        .iter()
        .filter(|provisional| is_adoptable(provisional, cluster))
        .min_by_key(|provisional| provisional.node)?;

    let mut slot = slot.clone();
    for position in current_positions(&slot, 0) {
        let last_seen = reported_state(store, &slot.tasks[position]);
        stop(&mut slot, position, last_seen, Reason::Provisional);
    }
    forget_unplaced(&mut slot);
    provisional.insert_into(&mut slot);
    slot.tasks.truncate(SLOT_TASKS_MAX);

    tracing::info!(task = %provisional.id.short(), node = %provisional.node, "adopting a provisional task");
    Some(slot)
}

/// Returns whether a task is staged, has no live node, or has ended.
fn is_out_of_service(store: &Store, task: &SlotTask, cluster: &Cluster) -> bool {
    let node = task.node.and_then(|node| cluster.nodes.get(&node));
    task.desired == TaskState::Ready
        || node.is_none_or(|node| node.failed)
        || reported_state(store, task).is_some_and(TaskState::is_terminal)
}

fn is_adoptable(provisional: &ProvisionalEntry, cluster: &Cluster) -> bool {
    let node = cluster.nodes.get(&provisional.node);
    provisional.task.desired == TaskState::Running && node.is_some_and(|node| node.ready)
}

fn reported_state(store: &Store, task: &SlotTask) -> Option<TaskState> {
    Some(store.report(task.node?, task.id)?.state)
}

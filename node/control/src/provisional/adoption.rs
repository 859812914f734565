//! Writes provisional tasks into their slots once there is a quorum again, so that they keep running. From then on they
//! are updated, moved and restarted like any other task.

use shoal_protocol::record::SlotName;
use shoal_protocol::value::{SLOT_TASKS_MAX, Slot, SlotTask};
use shoal_protocol::{ServiceId, TaskState};

use crate::scheduler::Cluster;
use crate::store::{StandIn, Store};

/// Returns the slots of a service that adopt a provisional task, as they have to be written.
pub fn adopt(store: &Store, service: ServiceId, cluster: &Cluster) -> Vec<(SlotName, Slot)> {
    if !store.has_stand_ins() {
        return Vec::new();
    }
    store
        .written_slots(service)
        .filter_map(|(name, slot)| {
            Some((
                name,
                adopt_into(store, slot, store.stand_ins(service, name), cluster)?,
            ))
        })
        .collect()
}

fn adopt_into(
    store: &Store,
    slot: &Slot,
    stand_ins: &[StandIn],
    cluster: &Cluster,
) -> Option<Slot> {
    let state = |task: &SlotTask| Some(store.report(task.node?, task.id)?.state);
    let is_out = |task: &SlotTask| {
        let node = task.node.and_then(|node| cluster.nodes.get(&node));
        task.desired == TaskState::Ready
            || node.is_none_or(|node| node.failed)
            || state(task).is_some_and(TaskState::is_terminal)
    };
    if slot.current().next().is_none() || !slot.current().all(is_out) {
        return None;
    }

    let is_wanted = |stand_in: &&StandIn| {
        stand_in.task.desired == TaskState::Running
            && cluster
                .nodes
                .get(&stand_in.node)
                .is_some_and(|node| node.ready)
    };
    let stand_in = stand_ins
        .iter()
        .filter(is_wanted)
        .min_by_key(|stand_in| stand_in.node)?;

    let mut slot = slot.clone();
    slot.tasks
        .retain(|task| task.node.is_some() || task.desired > TaskState::Running);
    for task in slot
        .tasks
        .iter_mut()
        .filter(|task| task.desired <= TaskState::Running)
    {
        task.last_seen = state(task);
        task.desired = TaskState::Shutdown;
        "a provisional task took its place".clone_into(&mut task.note);
    }
    stand_in.insert_into(&mut slot);
    slot.tasks.truncate(SLOT_TASKS_MAX);

    tracing::info!(task = %stand_in.id.short(), node = %stand_in.node, "adopting a provisional task");
    Some(slot)
}

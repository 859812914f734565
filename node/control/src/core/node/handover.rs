//! Counts the tasks that a machine still has to hand over to other nodes while it shuts down.

use shoal_protocol::record::SlotName;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{NodeId, ServiceId, TaskState};

use crate::membership::fitness;
use crate::state::store::Store;
use crate::storage::data::class;

/// Returns the number of tasks of the node `me` that are about to move.
pub(crate) fn pending(store: &Store, me: NodeId) -> usize {
    if fitness::unfitness(store, me).is_none() {
        return 0;
    }
    store
        .slots_on(me)
        .filter(|(service, name, task)| is_pending(store, me, (*service, *name), task))
        .count()
}

/// Returns whether the shutdown should wait for a task: it has not ended, and another node can take it over
/// or it is a migration.
fn is_pending(
    store: &Store,
    me: NodeId,
    (service, name): (ServiceId, SlotName),
    task: &SlotTask,
) -> bool {
    let report = store.report(me, task.id);
    let has_ended = match report {
        Some(report) => report.state.is_terminal(),
        None => task.desired > TaskState::Running,
    };
    let (Some(spec), Some(slot)) = (store.service_spec(service), store.slot(service, name)) else {
        return false;
    };
    if has_ended || spec.mode.is_job() {
        return false;
    }

    // A migration is not moved, so it gets the time of the handover to finish.
    if spec.is_migration() {
        return true;
    }

    // No other node can run the replacement, so waiting would not help.
    if slot.current().any(|task| task.node.is_none()) {
        return false;
    }

    fitness::is_movable(spec, class::of_task(store, service, name, task))
}

//! Keeps one slot for each node on which a global service should run.

use shoal_protocol::TaskState;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::Slot;

use super::{Reconciler, replicas};
use crate::scheduling::orchestrator::{Reason, names_in_use, slot};

/// Adds slots for new nodes and removes the slots of nodes that are no longer members. Tasks on drained nodes and on
/// nodes that no longer satisfy the constraints are stopped but stay as history. Tasks on failed nodes are left alone,
/// so that they are adopted when the node returns.
pub(super) fn ensure_per_node(reconciler: &mut Reconciler<'_, '_>) {
    for name in names_in_use(&reconciler.slots) {
        let SlotName::Node(id) = name else {
            replicas::discard(reconciler, name);
            continue;
        };
        let Some(node) = reconciler.cluster.nodes.get(&id) else {
            replicas::discard(reconciler, name);
            continue;
        };
        // A running container has its devices, even while their CDI file is being written again.
        let fits = reconciler.request.covers(id, node)
            || (reconciler.request.matches_node(id, node) && runs_current_spec(reconciler, name));
        if node.is_drained() || (node.ready && !fits) {
            reconciler.with_slot(name, |reconciler, _, slot| {
                for position in slot::current_positions(slot, 0) {
                    if !reconciler.is_started_migration(&slot.tasks[position]) {
                        reconciler.stop(slot, position, Reason::NodeExcluded);
                    }
                }
                slot::forget_unplaced(slot);
            });
        }
    }

    let new: Vec<SlotName> = reconciler
        .cluster
        .nodes
        .iter()
        .filter(|(id, node)| reconciler.takes_tasks(**id, node))
        .map(|(&id, _)| SlotName::Node(id))
        .filter(|name| !reconciler.slots.get(name).is_some_and(slot::is_live))
        .collect();
    for name in new {
        reconciler.slots.entry(name).or_default();
        reconciler.fillable.insert(name);
    }
}

fn runs_current_spec(reconciler: &Reconciler<'_, '_>, name: SlotName) -> bool {
    let mut tasks = reconciler
        .slots
        .get(&name)
        .into_iter()
        .flat_map(Slot::current);
    tasks.any(|task| {
        reconciler.desired.matches(task) && reconciler.state(task) == Some(TaskState::Running)
    })
}

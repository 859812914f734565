//! Accounts for the node resources that the tasks of a slot use.

use shoal_protocol::spec::Reservations;
use shoal_protocol::value::{Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use super::{occupies, slot};
use crate::scheduler::{Cluster, TaskResources};

/// Counts the tasks of a slot on their nodes. A staged task takes over the resources of its predecessor on the same
/// node, so only the larger of the two counts.
pub fn occupy<'a>(
    cluster: &mut Cluster,
    service: ServiceId,
    slot: &'a Slot,
    report: impl Fn(NodeId, TaskId) -> Option<&'a TaskReport>,
    mut reservations: impl FnMut(&'a SlotTask) -> Reservations,
) {
    let staged = slot.tasks.iter().position(|task| {
        let report = task.node.and_then(|node| report(node, task.id));
        has_not_started(task, report) && occupies(task, report)
    });

    let mut has_predecessor = false;
    for (position, task) in slot.tasks.iter().enumerate() {
        let Some(node) = task.node else { continue };
        let report = report(node, task.id);
        if !occupies(task, report) {
            continue;
        }

        // A staged task takes over only from older tasks on its node, and from at most one started task, because
        // started tasks run side by side.
        let successor = staged
            .filter(|staged| *staged < position)
            .map(|staged| &slot.tasks[staged])
            .filter(|successor| successor.node == task.node);
        let has_started = !has_not_started(task, report);

        let own = reservations(task);
        let resources = resources_of(task, &own);
        match successor {
            Some(successor) if !(has_started && has_predecessor) => {
                has_predecessor |= has_started;
                let wanted = reservations(successor);
                cluster.occupy_extra(node, resources, resources_of(successor, &wanted));
            }
            Some(_) | None => cluster.occupy(node, service, resources),
        }
    }
}

/// Returns whether a task is staged, or was cancelled before it started. The node of a cancelled successor may still
/// reserve resources for it.
fn has_not_started(task: &SlotTask, report: Option<&TaskReport>) -> bool {
    let is_cancelled =
        !slot::should_run(task) && report.is_some_and(|report| report.state <= TaskState::Ready);
    slot::is_staged(task) || is_cancelled
}

/// Returns the resources that a task with these `reservations` uses on its node.
pub(super) fn resources_of<'a>(
    task: &'a SlotTask,
    reservations: &'a Reservations,
) -> TaskResources<'a> {
    TaskResources {
        reservations,
        ports: &task.ports,
        generic: &task.generic,
    }
}

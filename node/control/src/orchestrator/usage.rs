//! Accounts for the node resources that the tasks of a slot use.

use shoal_protocol::spec::Reservations;
use shoal_protocol::value::{Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use super::{occupies, slot};
use crate::scheduler::{Cluster, TaskResources};

/// Counts the tasks of a slot on their nodes. A held-back task takes over the resources of its predecessor on the same
/// node, so only the larger of the two counts.
pub fn occupy<'a>(
    cluster: &mut Cluster,
    service: ServiceId,
    slot: &'a Slot,
    report: impl Fn(NodeId, TaskId) -> Option<&'a TaskReport>,
    mut reservations: impl FnMut(&'a SlotTask) -> Reservations,
) {
    let report = |task: &SlotTask| task.node.and_then(|node| report(node, task.id));
    let uses_resources = |task: &&SlotTask| occupies(task, report(task));
    // A cancelled successor never started, but its node may still reserve resources for it.
    let has_not_started = |task: &&SlotTask| {
        slot::is_held_back(task)
            || !slot::should_run(task)
                && report(task).is_some_and(|report| report.state <= TaskState::Ready)
    };
    let held = slot
        .tasks
        .iter()
        .position(|task| has_not_started(&task) && uses_resources(&task));
    let mut has_predecessor = false;
    for (position, task) in slot
        .tasks
        .iter()
        .enumerate()
        .filter(|(_, task)| uses_resources(task))
    {
        let Some(node) = task.node else { continue };
        let own = reservations(task);
        let resources = TaskResources {
            reservations: &own,
            ports: &task.ports,
            generic: &task.generic,
        };
        // It takes over only from older tasks, and from at most one started task, as started tasks run side by side.
        let next = held
            .filter(|held| *held < position)
            .map(|held| &slot.tasks[held]);
        let next = next.filter(|next| next.node == task.node);
        match next
            .filter(|_| has_not_started(&task) || !std::mem::replace(&mut has_predecessor, true))
        {
            Some(next) => {
                let wanted = reservations(next);
                let next = TaskResources {
                    reservations: &wanted,
                    ports: &next.ports,
                    generic: &next.generic,
                };
                cluster.occupy_extra(node, resources, next);
            }
            None => cluster.occupy(node, service, resources),
        }
    }
}

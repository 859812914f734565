//! Decides whether a primary has lost the use of its volumes, and how much data a copy then lacks. The fence and the
//! automatic promotion share these functions, so that a writer is stopped only if a copy would take over.

use std::time::Duration;

use shoal_protocol::value::{Unfitness, UnfitnessKind};
use shoal_protocol::{NodeId, TaskState, WallTime};

use super::{Facts, Group, Liveness};
use crate::membership::fitness;
use crate::state::store::Store;

/// Returns the fault that keeps a live primary from running the services of a group. A fault that does not affect the
/// volumes matters only once no task is running, as the node could not start another.
pub(super) fn blocking_fault<'a>(store: &'a Store, group: &Group<'_>) -> Option<&'a Unfitness> {
    let primary = group.primary(store)?;
    let fault = fitness::fault(store, primary)?;
    (fault.affects_volumes || lacks_task(store, group, primary)).then_some(fault)
}

/// Returns true if a service of the group should have a task, and none runs on `node`.
pub(super) fn lacks_task(store: &Store, group: &Group<'_>, node: NodeId) -> bool {
    let mut services = group.services.iter();
    if services.all(|(_, spec)| spec.tasks_at_once() == Some(0)) {
        return false;
    }

    let slots = group
        .services
        .iter()
        .flat_map(|(service, _)| store.slots(*service));
    let tasks = slots.flat_map(|(_, slot)| &slot.tasks);
    let mut reports = tasks.filter_map(|task| store.report(node, task.id));
    reports.all(|report| report.state != TaskState::Running)
}

/// Returns true if the primary of a group has been down or unfit for the grace period of its services.
pub(super) fn is_grace_period_over(facts: Facts<'_>, group: &Group<'_>, now: WallTime) -> bool {
    let store = facts.store;
    let (Some(primary), Some(grace_period)) = (group.primary(store), group.grace_period()) else {
        return false;
    };

    match (facts.liveness)(primary) {
        Liveness::Down(down_for) => down_for >= grace_period,
        Liveness::Unknown => false,
        Liveness::Up => {
            let Some(fault) = blocking_fault(store, group) else {
                return false;
            };

            // A live primary renews its lease until the promotion, and the standby then waits for that lease to
            // expire. This wait counts towards the grace period.
            let fence = group.records(store)[0].fence;
            let lease = fence.map_or(Duration::ZERO, |fence| fence.term);
            now.since(fault.since) + lease >= grace_period
                && !fitness::is_widespread(store, |node| !facts.is_down(node))
        }
    }
}

/// Returns true if a copy from the time `taken` lacks more than the services agreed to lose. Its age is measured up to
/// the primary's last possible write.
pub(super) fn is_late(facts: Facts<'_>, group: &Group<'_>, taken: WallTime, now: WallTime) -> bool {
    let Some(primary) = group.primary(facts.store) else {
        return false;
    };
    let down_for = match (facts.liveness)(primary) {
        // After a common power failure, the primary has been down for longer than any node has seen.
        Liveness::Down(_) if was_current_when_lost(facts.store, group, primary) => return false,
        Liveness::Down(down_for) => down_for,
        Liveness::Up | Liveness::Unknown => Duration::ZERO,
    };

    // A full disk still accepts writes to blocks that a file already has.
    let failed_for = match fitness::fault(facts.store, primary) {
        Some(fault) if fault.affects_volumes && fault.kind == UnfitnessKind::DiskFailed => {
            now.since(fault.since)
        }
        Some(_) | None => Duration::ZERO,
    };
    now.since(taken).saturating_sub(down_for.max(failed_for)) > group.policy.late_after()
}

/// Returns true if the copies of a group were on time until its primary was lost. The managers remove the fence of a fit
/// primary as soon as a copy is late, and a primary that still has one stops writing with its lease.
fn was_current_when_lost(store: &Store, group: &Group<'_>, primary: NodeId) -> bool {
    let records = group.records(store);
    fitness::fault(store, primary).is_none() && records.iter().all(|record| record.fence.is_some())
}

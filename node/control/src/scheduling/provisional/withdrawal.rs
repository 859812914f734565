//! Decides when a node stops its provisional tasks. Wherever two tasks of a slot may run side by side, the provisional
//! one stops only once the other one runs.

use std::time::Duration;

use shoal_protocol::value::ProvisionalTask;
use shoal_protocol::{TaskId, TaskState};

use super::Situation;
use super::eligibility::Original;
use crate::state::store::ProvisionalEntry;

/// Time with a quorum after which a task that was not adopted is stopped in any case. Its successor may be waiting for
/// its resources.
const ADOPTION_TIMEOUT: Duration = Duration::from_mins(5);

/// Updates the desired states of this node's provisional `tasks`, and drops those that are adopted or removed.
pub fn review(situation: Situation<'_>, tasks: &mut Vec<ProvisionalTask>) {
    let Situation { store, me, .. } = situation;
    tasks.retain_mut(|task| {
        let id = task.id(me);
        let state = store.report(me, id).map(|report| report.state);
        // The agent removes a task that no slot has.
        if !store.is_provisional(task.service, task.slot, id) || state == Some(TaskState::Remove) {
            return false;
        }

        if task.desired != TaskState::Remove
            && let Some(reason) = reason_to_stop(situation, task, id)
        {
            tracing::info!(task = %id.short(), reason, "removing a provisional task");
            task.desired = TaskState::Remove;
        }

        // This tells the other survivors to try the task.
        if task.desired == TaskState::Running
            && state == Some(TaskState::Rejected)
            && is_cover(situation, task)
        {
            tracing::debug!(task = %id.short(), "leaving a rejected provisional task to the other survivors");
            task.desired = TaskState::Shutdown;
        }
        true
    });
}

/// Returns whether a provisional task covers for a task of another node, rather than restarting one of this node.
fn is_cover(situation: Situation<'_>, task: &ProvisionalTask) -> bool {
    Original::find(situation.store, task.service, task.slot, task.replaces)
        .is_some_and(|original| original.node != situation.me)
}

/// Returns why this node has to stop its provisional task, for the log; `None` if the task stays.
fn reason_to_stop(
    situation: Situation<'_>,
    task: &ProvisionalTask,
    id: TaskId,
) -> Option<&'static str> {
    let Situation {
        store,
        me,
        presence,
        ..
    } = situation;

    let Some(original) = Original::find(store, task.service, task.slot, task.replaces) else {
        return Some("its service was removed");
    };
    if situation.is_satisfied(original.slot) {
        return Some("its slot does not need it any more");
    }
    if presence.with_quorum_for() >= Some(ADOPTION_TIMEOUT) {
        return Some("it was not adopted");
    }

    let is_running = situation.serves(me, id);
    // A slot lists its newest task first.
    let mut newer = original
        .slot
        .tasks
        .iter()
        .take_while(|other| other.id != task.replaces);
    if newer.any(|other| other.desired == TaskState::Running && other.node == Some(me)) {
        return Some("its successor starts on this node");
    }
    // A stateless task that runs keeps serving until the replacement does. A stateful one would be a second writer.
    if !original.is_current() && (!is_running || original.writes_data()) {
        return Some("the managers have replaced its task");
    }

    let is_duplicate = task.desired == TaskState::Running
        && store
            .provisional_in_slot(task.service, task.slot)
            .iter()
            .any(|other| prevails(situation, other, is_running));
    is_duplicate.then_some("another node runs it")
}

/// Returns whether this node's provisional task, which runs if `is_running`, has to give way to `other`. Of two nodes
/// that cover for one task, the one with the lower ID never gives way, so one of them remains.
fn prevails(situation: Situation<'_>, other: &ProvisionalEntry, is_running: bool) -> bool {
    let is_reachable = situation.presence.reachable_for(other.node).is_some();
    // A task that runs gives way only to one that is known to run, so that the slot keeps serving.
    other.node < situation.me
        && other.task.desired == TaskState::Running
        && (situation.serves(other.node, other.id) || (is_reachable && !is_running))
}

//! Decides when a node ends its provisional tasks. Wherever two tasks of a slot may run side by side, the other one has
//! to run first.

use std::time::Duration;

use shoal_protocol::value::{ProvisionalTask, SlotTask};
use shoal_protocol::{TaskId, TaskState};

use super::Situation;
use super::eligibility::Original;
use crate::store::StandIn;

/// Time with a quorum after which a task that was not adopted ends in any case. Its successor may be waiting for its
/// room.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5 * 60);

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
            && let Some(reason) = reason_to_end(situation, task, id)
        {
            tracing::info!(task = %id.short(), reason, "removing a provisional task");
            task.desired = TaskState::Remove;
        }
        // This tells the other survivors to try it.
        if task.desired == TaskState::Running
            && state == Some(TaskState::Rejected)
            && is_cover(situation, task)
        {
            task.desired = TaskState::Shutdown;
        }
        true
    });
}

fn is_cover(situation: Situation<'_>, task: &ProvisionalTask) -> bool {
    Original::find(situation.store, task.service, task.slot, task.replaces)
        .is_some_and(|original| original.node != situation.me)
}

fn reason_to_end(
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
    let is_successor_here =
        |other: &SlotTask| other.desired == TaskState::Running && other.node == Some(me);
    let mut newer = original
        .slot
        .tasks
        .iter()
        .take_while(|other| other.id != task.replaces);
    if newer.any(is_successor_here) {
        return Some("its successor starts on this node");
    }
    if !original.is_current() && (!is_running || original.writes_data()) {
        return Some("the managers have replaced its task");
    }

    // Of two nodes that cover for one task, that with the lower ID never gives way, so one of them remains.
    let prevails = |other: &StandIn| {
        let is_heard = presence.heard_for(other.node).is_some();
        other.node < me
            && other.task.desired == TaskState::Running
            && (situation.serves(other.node, other.id) || is_heard && !is_running)
    };
    let is_duplicate = task.desired == TaskState::Running
        && store
            .stand_ins(task.service, task.slot)
            .iter()
            .any(prevails);
    is_duplicate.then_some("another node runs it")
}

//! Helper functions for a single slot that need no knowledge of the cluster.

use shoal_protocol::record::BODY_BYTES_MAX;
use shoal_protocol::settings::TASK_HISTORY_MAX;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{TaskId, TaskState};

use super::{Reason, Stopped};

/// Size of a slot in bytes above which history is dropped. A record has to hold the whole slot, so there is a margin
/// for what [`estimated_bytes`] does not count.
const SLOT_BYTES_MAX: usize = BODY_BYTES_MAX - 32 * 1024;

/// Returns whether a task should run.
pub(super) fn should_run(task: &SlotTask) -> bool {
    task.desired <= TaskState::Running
}

/// Returns whether a task is staged: prepared, but not started until the other tasks of its slot have ended.
pub(super) fn is_staged(task: &SlotTask) -> bool {
    task.desired == TaskState::Ready
}

/// Returns whether a past task had exited before it was told to stop.
pub(super) fn has_ended_by_itself(task: &SlotTask) -> bool {
    matches!(
        task.last_seen,
        Some(TaskState::Complete | TaskState::Failed)
    )
}

/// Returns whether the task at `position` took the place of one that had exited, rather than of one that ran.
pub(super) fn follows_an_ended_task(slot: &Slot, position: usize) -> bool {
    slot.tasks
        .get(position + 1)
        .is_some_and(has_ended_by_itself)
}

/// Returns the position of the newest task that should run.
pub(super) fn head(slot: &Slot) -> Option<usize> {
    slot.tasks.iter().position(should_run)
}

/// Returns the positions of the tasks that should run, starting at `first`.
pub(crate) fn current_positions(slot: &Slot, first: usize) -> Vec<usize> {
    (first..slot.tasks.len())
        .filter(|position| should_run(&slot.tasks[*position]))
        .collect()
}

/// Returns whether the newest task that should run has no node yet.
pub(super) fn is_pending(slot: &Slot) -> bool {
    head(slot).is_some_and(|position| slot.tasks[position].node.is_none())
}

/// Returns whether a slot is in use, rather than about to be removed.
pub(super) fn is_live(slot: &Slot) -> bool {
    slot.tasks
        .iter()
        .any(|task| task.desired != TaskState::Remove)
}

/// Tells a task to stop, and records why. It stays in the slot as history. Nothing stops a task in any other way.
pub(crate) fn stop(
    slot: &mut Slot,
    position: usize,
    last_seen: Option<TaskState>,
    reason: Reason,
) -> Stopped {
    let task = &mut slot.tasks[position];
    task.desired = TaskState::Shutdown;
    task.last_seen = last_seen;

    if reason.is_noted() {
        task.note = reason.to_string();
        slot.reasons.remove(&task.id);
    } else {
        task.note.clear();
        slot.reasons.insert(task.id, reason.to_string());
    }
    Stopped {
        task: task.id,
        node: task.node,
        reason,
    }
}

/// Drops the stopped tasks that never had a node, which are of no use as history.
pub(crate) fn forget_unplaced(slot: &mut Slot) {
    slot.tasks
        .retain(|task| should_run(task) || task.node.is_some());
}

/// Drops the decisions that no longer apply.
pub(super) fn trim_decisions(slot: &mut Slot) {
    // The newest task has no successor, or has outlived it.
    if let Some(position) = head(slot) {
        slot.reasons.remove(&slot.tasks[position].id);
    }

    let tasks = &slot.tasks;
    slot.reasons
        .retain(|id, _| tasks.iter().any(|task| task.id == *id));
}

/// Moves a task that has outlived its replacement back to the front of its slot. The first task determines whether the
/// slot is finished, and where it last ran.
pub(super) fn reinstate(slot: &mut Slot, position: usize) {
    slot.tasks[..=position].rotate_right(1);
    slot.tasks[0].note.clear();
}

/// Marks the stopped tasks of a slot for removal, and drops those that are gone already.
pub(super) fn discard(slot: &mut Slot, runs_nowhere: impl Fn(&SlotTask) -> bool) {
    slot.tasks.retain(|task| !runs_nowhere(task));
    for task in &mut slot.tasks {
        task.desired = TaskState::Remove;
    }
}

/// Upper bound on the tasks of a slot that were told to stop but still run. Any further ones are dropped from the slot,
/// which also makes their node stop them.
const STOPPING_MAX: u64 = TASK_HISTORY_MAX;

/// Drops removed tasks that are gone, and the oldest tasks if the history is longer than `limit` or too large. Tasks
/// that still take up resources on their node are kept longer, and the task `kept` is not dropped for its age.
pub(super) fn trim(
    slot: &mut Slot,
    limit: u64,
    kept: Option<TaskId>,
    runs_nowhere: impl Fn(&SlotTask) -> bool,
) {
    slot.tasks
        .retain(|task| task.desired != TaskState::Remove || !runs_nowhere(task));

    let mut bytes: usize = slot.current().map(estimated_bytes).sum();
    let has_successor = slot.current().count() > 1;
    let mut history = 0;
    slot.tasks.retain(|task| {
        if should_run(task) {
            return true;
        }

        history += 1;
        bytes = bytes.saturating_add(estimated_bytes(task));
        let limit = if runs_nowhere(task) {
            limit.min(TASK_HISTORY_MAX)
        } else {
            STOPPING_MAX
        };

        // The newest past task is kept, since an update is judged by what it replaced. A record can hold two tasks of
        // the largest size.
        let is_newest = history <= 1 && !has_successor;
        let is_wanted = history <= limit || kept == Some(task.id);
        is_newest || (is_wanted && bytes <= SLOT_BYTES_MAX)
    });
}

/// Returns the approximate size of a task in a record, in bytes.
fn estimated_bytes(task: &SlotTask) -> usize {
    const PORT_BYTES: usize = 64;
    const OTHER_BYTES: usize = 256;

    let names = task
        .generic
        .variables()
        .iter()
        .map(String::len)
        .sum::<usize>();
    let template = task.template.json().map_or(0, str::len);
    template + task.note.len() + task.ports.len() * PORT_BYTES + names + OTHER_BYTES
}

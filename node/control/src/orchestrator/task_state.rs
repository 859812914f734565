//! Derives the state of a task that is shown to users, from the node's report or from its absence.

use shoal_protocol::TaskState;
use shoal_protocol::value::{SlotTask, TaskReport};

/// The state of a task as shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// State of the task in its life cycle.
    pub state: TaskState,
    /// Message that describes the present state.
    pub message: String,
    /// Error, or the reason why the task waits; empty if there is none.
    pub error: String,
}

/// Returns the state of a task to show. A task that has not ended on a failed node is shown as orphaned; this state is
/// never stored.
pub fn effective(task: &SlotTask, report: Option<&TaskReport>, node_failed: bool) -> TaskView {
    let view = |state, message: &str, error: &str| TaskView {
        state,
        message: message.to_owned(),
        error: error.to_owned(),
    };
    let ended = report.filter(|report| report.state.is_terminal());
    if let Some(report) = ended.or(if node_failed { None } else { report }) {
        return view(report.state, &report.message, &report.error);
    }
    if task.node.is_none() {
        return view(TaskState::Pending, "pending task scheduling", &task.note);
    }
    match task.last_seen.filter(|state| state.is_terminal()) {
        Some(state) => view(state, "ended", &task.note),
        None if node_failed => view(TaskState::Orphaned, "node is down", &task.note),
        None if task.desired > TaskState::Running => {
            view(TaskState::Shutdown, "shutdown", &task.note)
        }
        None => view(
            TaskState::Assigned,
            "scheduler assigned task to node",
            &task.note,
        ),
    }
}

/// Returns whether a task takes up resources on its node: it should run and has not ended, or has not finished ending.
pub fn occupies(task: &SlotTask, report: Option<&TaskReport>) -> bool {
    task.node.is_some()
        && match report {
            Some(report) => !report.state.is_terminal(),
            None => task.desired <= TaskState::Running,
        }
}

/// Returns whether a task has completed its work in the job run that began with the service's index `index`. The slot
/// remembers completion, so this also holds when no node reports the task any more.
pub fn is_complete(task: &SlotTask, report: Option<&TaskReport>, index: u64) -> bool {
    let is_reported = report.is_some_and(|report| report.state == TaskState::Complete);
    task.index == index && (is_reported || task.last_seen == Some(TaskState::Complete))
}

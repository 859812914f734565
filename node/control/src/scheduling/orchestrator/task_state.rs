//! Derives the state of a task that is shown to users, from the node's report or from its absence.

use shoal_protocol::TaskState;
use shoal_protocol::value::{SlotTask, TaskReport};

/// The state of a task as shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// State of the task in its life cycle.
    pub state: TaskState,
    /// Message that describes the current state.
    pub message: String,
    /// Error, or the reason why the task waits; empty if there is none.
    pub error: String,
}

impl TaskView {
    fn new(state: TaskState, message: &str, error: &str) -> Self {
        Self {
            state,
            message: message.to_owned(),
            error: error.to_owned(),
        }
    }
}

/// Returns the state of a task to show. A task that has not ended on a failed node is shown as orphaned; this state is
/// never stored.
pub fn effective(task: &SlotTask, report: Option<&TaskReport>, node_failed: bool) -> TaskView {
    if let Some(report) = report
        && (report.state.is_terminal() || !node_failed)
    {
        return TaskView::new(report.state, &report.message, &report.error);
    }
    if task.node.is_none() {
        return TaskView::new(TaskState::Pending, "pending task scheduling", &task.note);
    }

    let (state, message) = match task.last_seen.filter(|state| state.is_terminal()) {
        Some(state) => (state, "ended"),
        None if node_failed => (TaskState::Orphaned, "node is down"),
        None if task.desired > TaskState::Running => (TaskState::Shutdown, "shutdown"),
        None => (TaskState::Assigned, "scheduler assigned task to node"),
    };
    TaskView::new(state, message, &task.note)
}

/// Returns whether a task takes up resources on its node: it should run and has not ended, or it is still stopping.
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

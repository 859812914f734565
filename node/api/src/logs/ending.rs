//! The lines that end the log of a task with the cause of its end. Pure.

use shoal_containers::driver::{FailedCheck, LogQuery};
use shoal_protocol::{TaskState, WallTime};

use crate::render::message_and_error;
use crate::snapshot::TaskView;

/// Returns the time of a task's end and a sentence about it. Returns `None` while the task runs, for a job that has
/// succeeded, and for an end before the lines that a request at `opened` has asked for.
pub(super) fn of_task(
    task: &TaskView,
    query: LogQuery,
    opened: WallTime,
) -> Option<(WallTime, String)> {
    let time = task.report.as_ref()?.since;
    if !is_requested(time, query, opened) {
        return None;
    }

    let state = task.state();
    let (_, error) = message_and_error(task, state);
    let cause = if error.is_empty() {
        &task.reason
    } else {
        error.trim_start_matches("task: ")
    };
    let text = match state {
        TaskState::Complete if task.is_job => return None,
        TaskState::Complete => "the task exited with 0".to_owned(),
        TaskState::Failed => format!("the task failed: {cause}"),
        TaskState::Shutdown if cause.is_empty() => "the task was stopped".to_owned(),
        TaskState::Shutdown => format!("the task was stopped: {cause}"),
        _ => return None,
    };
    Some((time, text))
}

/// Returns a sentence with the output of a failed health check; `None` if a request at `opened` asks for later lines.
pub(super) fn of_check(check: &FailedCheck, query: LogQuery, opened: WallTime) -> Option<String> {
    let words: Vec<&str> = check.output.split_whitespace().collect();
    is_requested(check.time, query, opened)
        .then(|| format!("the health check failed: {}", words.join(" ")))
}

fn is_requested(time: WallTime, query: LogQuery, opened: WallTime) -> bool {
    let since = if query.tail == Some(0) {
        Some(opened)
    } else {
        query.since
    };
    since.is_none_or(|since| since <= time)
}

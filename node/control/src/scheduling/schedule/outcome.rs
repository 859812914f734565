//! Derives the state of a job's run from the job's slots.
//!
//! A task has ended once its slot says so. Its node's report is not enough, as the task may still be restarted.

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ModeKind;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use crate::scheduling::orchestrator::is_complete;
use crate::state::store::Store;
use crate::status::findings::one_line;

/// The state of a run.
pub(super) enum Outcome {
    /// Work remains. Contains a task that is not done, and what blocks it, if either is known.
    InProgress {
        task: Option<TaskId>,
        error: String,
    },
    Succeeded,
    Failed {
        task: Option<TaskId>,
        reason: String,
    },
}

/// Returns the state of the run whose tasks have `index`.
pub(super) fn of_run(
    service: ServiceId,
    mode: ModeKind,
    index: u64,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
) -> Outcome {
    let wanted = match mode {
        ModeKind::ReplicatedJob { completions: 0, .. } => {
            return Outcome::Failed {
                task: None,
                reason: "the job was scaled to 0".to_owned(),
            };
        }
        ModeKind::ReplicatedJob { completions, .. } => completions,
        // The number of slots depends on the nodes, so only one is required.
        ModeKind::GlobalJob | ModeKind::Global | ModeKind::Replicated { .. } => 1,
    };

    let mut ended = 0;
    let mut failure = None;
    for (name, slot) in store.slots(service) {
        // A job's slots are numbered from 0. Further ones are left from a spec with more completions.
        if matches!(name, SlotName::Replica(number) if u64::from(number) >= wanted) {
            continue;
        }

        let mut tasks = slot.tasks.iter().filter(|task| task.index == index);
        let Some(newest) = tasks.clone().next() else {
            continue;
        };
        ended += 1;
        if tasks.any(|task| is_complete(task, None, index)) {
            continue;
        }

        // Users are pointed to this task's log, and a task without a node has none.
        let task = newest.node.is_some().then_some(newest.id);
        let Some(reason) = failure_reason(name, newest, store, &is_down) else {
            return Outcome::InProgress {
                task,
                error: error_of(newest, store).unwrap_or_default(),
            };
        };
        // A failure is reported only once no other slot is in progress.
        failure.get_or_insert(Outcome::Failed { task, reason });
    }

    if ended < wanted {
        return Outcome::InProgress {
            task: None,
            error: "no node accepted its tasks".to_owned(),
        };
    }
    failure.unwrap_or(Outcome::Succeeded)
}

/// Returns why the work of a slot has failed for good, judging by its `newest` task; `None` if it may still succeed.
fn failure_reason(
    name: SlotName,
    newest: &SlotTask,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
) -> Option<String> {
    let is_given_up = newest.desired == TaskState::Shutdown;
    let has_ended = matches!(
        newest.last_seen,
        Some(TaskState::Failed | TaskState::Shutdown)
    );
    if is_given_up && has_ended {
        return Some(error_of(newest, store).unwrap_or_else(|| "its task was stopped".to_owned()));
    }

    match name {
        // No other node can do this work, and the next runs on the others must not wait for it.
        SlotName::Node(node) if is_down(node) => {
            Some(format!("node {} is down", store.hostname_or_id(node)))
        }
        SlotName::Node(node) if is_given_up => Some(format!(
            "its task had to leave node {}",
            store.hostname_or_id(node)
        )),
        SlotName::Node(_) | SlotName::Replica(_) => None,
    }
}

fn error_of(task: &SlotTask, store: &Store) -> Option<String> {
    let reported = task
        .node
        .and_then(|node| store.report(node, task.id))
        .map_or("", |report| &report.error);
    [task.note.as_str(), reported]
        .into_iter()
        .find(|text| !text.is_empty())
        .map(one_line)
}

//! Reads from a job's slots how far one of its runs is.
//!
//! A task has ended once its slot says so. Its node's report is not enough, as the task may still be restarted.

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ModeKind;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{NodeId, ServiceId, TaskId, TaskState};

use crate::findings::one_line;
use crate::orchestrator::is_complete;
use crate::store::Store;

/// The state of a run.
pub(super) enum Outcome {
    /// Work remains. Has a task that is not done, and what holds it up, if either is known.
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
        ModeKind::GlobalJob | ModeKind::Global | ModeKind::Replicated { .. } => 1,
    };
    let is_wanted = |name: &SlotName| !matches!(name, SlotName::Replica(number) if u64::from(*number) >= wanted);
    let mut ended = 0;
    let mut failure = None;
    for (name, slot) in store.slots(service).filter(|(name, _)| is_wanted(name)) {
        let mut tasks = slot.tasks.iter().filter(|task| task.index == index);
        let Some(newest) = tasks.clone().next() else {
            continue;
        };
        ended += 1;
        if tasks.any(|task| is_complete(task, None, index)) {
            continue;
        }
        let task = newest.node.map(|_| newest.id);
        let is_given_up = newest.desired == TaskState::Shutdown;
        let reason = match name {
            _ if is_given_up
                && matches!(
                    newest.last_seen,
                    Some(TaskState::Failed | TaskState::Shutdown)
                ) =>
            {
                error_of(newest, store).unwrap_or_else(|| "its task was stopped".to_owned())
            }
            // No other node can do this work, and the next runs on the others must not wait for it.
            SlotName::Node(node) if is_down(node) => {
                format!("node {} is down", store.hostname_or_id(node))
            }
            SlotName::Node(node) if is_given_up => {
                format!("its task had to leave node {}", store.hostname_or_id(node))
            }
            SlotName::Node(_) | SlotName::Replica(_) => {
                return Outcome::InProgress {
                    task,
                    error: error_of(newest, store).unwrap_or_default(),
                };
            }
        };
        failure.get_or_insert(Outcome::Failed { task, reason });
    }
    if ended < wanted {
        return Outcome::InProgress {
            task: None,
            error: "no node took its tasks".to_owned(),
        };
    }
    failure.unwrap_or(Outcome::Succeeded)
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

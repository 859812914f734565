//! Describes the tasks of a service for a progress display, as Docker's client does.

use std::collections::BTreeMap;

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{ServiceState, TaskSummary, UpdateMessage};
use shoal_protocol::spec::ModeKind;
use shoal_release::Intent;
use shoal_release::slots::{SlotKey, Slots, is_done};

/// The state of a service's tasks at one point in time.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// Lines that summarise the progress.
    pub(super) summary: Vec<String>,
    /// Number of desired tasks.
    pub(super) total: u64,
    /// Number of tasks that are running, or have completed and are not restarted.
    pub(super) running: u64,
    /// What the update is waiting for; empty if it does not report that.
    pub(super) wait: String,
    /// State and error of each slot, by its name.
    pub(super) slots: BTreeMap<String, (TaskState, String)>,
}

pub(super) fn progress(service: &ServiceState, intent: Intent) -> Progress {
    let slots = Slots::of(service, intent);
    let is_job = service.spec.mode.is_job();
    let running = slots.count(|task| task.state == TaskState::Running || is_done(task));

    let mut described = BTreeMap::new();
    for (key, task) in &slots.tasks {
        let name = match key {
            // The slots of a job count from 0.
            SlotKey::Number(number) => (u64::from(*number) + u64::from(is_job)).to_string(),
            SlotKey::Node(id) => id.clone(),
        };
        described.insert(name, (task.state, remark(service, task)));
    }

    let wait = match UpdateMessage::parse(&service.message) {
        Some(UpdateMessage::InProgress { reason }) => reason,
        Some(UpdateMessage::Failed { .. }) | None => "",
    };
    Progress {
        summary: summary(service.spec.mode.kind(), &slots, running),
        total: slots.total,
        running,
        wait: wait.to_owned(),
        slots: described,
    }
}

fn summary(mode: ModeKind, slots: &Slots<'_>, running: u64) -> Vec<String> {
    let total = slots.total;
    let completed = slots.count(|task| task.state == TaskState::Complete);
    let width = total.to_string().len();
    let job = format!("job progress: {completed:>width$} out of {total} complete");

    match mode {
        ModeKind::Replicated { .. } | ModeKind::Global => {
            vec![format!("overall progress: {running} out of {total} tasks")]
        }
        ModeKind::GlobalJob if total == 0 => vec!["job progress: waiting for tasks".to_owned()],
        ModeKind::GlobalJob => vec![job],
        ModeKind::ReplicatedJob { concurrent, .. } => {
            let active = slots.count(|task| task.state <= TaskState::Running);
            let at_once = total.saturating_sub(completed).min(concurrent);
            let width = concurrent.to_string().len();
            vec![
                job,
                format!("active tasks: {active:>width$} out of {at_once:>width$} tasks"),
            ]
        }
    }
}

/// Returns the remark on a task. If it has none and is not running yet, says how its predecessor exited.
fn remark(service: &ServiceState, task: &TaskSummary) -> String {
    if !task.remark.is_empty() || task.state >= TaskState::Running || service.spec.mode.is_job() {
        return task.remark.clone();
    }

    let predecessor = service.tasks.iter().find(|other| {
        let has_exited = matches!(other.state, TaskState::Complete | TaskState::Failed);
        has_exited && other.is_up_to_date && SlotKey::of(other) == SlotKey::of(task)
    });
    match predecessor.map(|predecessor| &*predecessor.remark) {
        Some("") => "the previous task exited with status 0".to_owned(),
        Some(error) => format!("the previous task failed: {error}"),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_protocol::json::read_value;

    use super::*;

    /// Each task has its slot, its desired state, its state and its error.
    fn measured(mode: Value, tasks: &[(u32, &str, &str, &str)]) -> Progress {
        let tasks = tasks.iter().map(|(slot, desired, state, error)| {
            json!({"Slot": slot, "Desired": desired, "State": state, "Remark": error, "IsUpToDate": true})
        });
        let service = json!({"Spec": {"Mode": mode}, "Tasks": Vec::from_iter(tasks)});
        progress(&read_value(service).unwrap(), Intent::Update)
    }

    #[test]
    fn one_task_counts_per_slot() {
        let progress = measured(
            json!({"Replicated": {"Replicas": 3}}),
            &[
                (1, "running", "starting", ""),
                (1, "running", "running", ""),
                (1, "shutdown", "running", ""),
                (2, "running", "pending", "no suitable node"),
                (4, "shutdown", "running", ""),
            ],
        );

        assert_eq!(progress.summary, ["overall progress: 1 out of 3 tasks"]);
        assert_eq!(progress.slots["2"].1, "no suitable node");
        assert_eq!(progress.slots.len(), 2);
    }

    #[test]
    fn a_task_that_starts_again_shows_how_the_one_before_it_ended() {
        let progress = measured(
            json!({"Replicated": {"Replicas": 3}}),
            &[
                (1, "ready", "ready", ""),
                (1, "shutdown", "failed", "exit 3"),
                (2, "ready", "ready", ""),
                (2, "shutdown", "complete", ""),
                (3, "running", "running", ""),
                (3, "shutdown", "failed", "exit 3"),
            ],
        );

        assert_eq!(
            Vec::from_iter(progress.slots.into_values().map(|(_, remark)| remark)),
            [
                "the previous task failed: exit 3",
                "the previous task exited with status 0",
                ""
            ]
        );
    }

    #[test]
    fn progress_of_jobs_is_shown_as_docker_shows_it() {
        let progress = measured(
            json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 10}}),
            &[
                (0, "shutdown", "complete", ""),
                (1, "running", "running", ""),
                (1, "shutdown", "failed", ""),
                (2, "running", "preparing", ""),
            ],
        );

        assert_eq!(
            progress.summary,
            [
                "job progress:  1 out of 10 complete",
                "active tasks: 2 out of 2 tasks"
            ]
        );
        assert_eq!(
            progress.slots["2"].0,
            TaskState::Running,
            "people count from one"
        );
        assert_eq!(
            measured(json!({"GlobalJob": {}}), &[]).summary,
            ["job progress: waiting for tasks"]
        );
    }
}

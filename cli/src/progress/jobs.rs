//! The progress of jobs.

use std::collections::BTreeMap;

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::ModeKind;

use super::{Progress, slot_key};

/// Whether a job or another service has reached the state that is waited for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    InProgress,
    Done,
    /// Some tasks failed and are not restarted, and all others have terminated. Contains the reason.
    Failed(String),
}

/// Returns the progress and state of a job. Tasks of earlier runs do not count.
pub(super) fn measure(service: &Service, tasks: &[Task]) -> (Progress, Verdict) {
    let by_slot = representative_tasks(service, tasks);
    let active = by_slot
        .values()
        .filter(|task| task.status.state <= TaskState::Running)
        .count() as u64;
    let failures: Vec<&Task> = by_slot
        .values()
        .copied()
        .filter(|task| is_given_up(task))
        .collect();
    let (desired, completed) = service.service_status.as_ref().map_or((0, 0), |status| {
        (status.desired_tasks, status.completed_tasks)
    });

    let mode = service.spec.mode.kind();
    let (total, summary) = match mode {
        ModeKind::ReplicatedJob {
            completions,
            concurrent,
        } => (
            completions,
            replicated_summary(completions, concurrent, completed, active),
        ),
        ModeKind::Replicated { .. } | ModeKind::Global | ModeKind::GlobalJob => {
            let total = desired + completed;
            (total, vec![global_summary(total, completed)])
        }
    };

    // The total of a global job is 0 until its nodes are known.
    let is_total_known = total > 0 || matches!(mode, ModeKind::ReplicatedJob { .. });
    let verdict = match failures.first() {
        _ if is_total_known && completed >= total => Verdict::Done,
        Some(failed) if completed + failures.len() as u64 >= total => {
            let count = failures.len();
            let why = &failed.status.err;
            Verdict::Failed(format!(
                "{count} of {total} tasks failed and are not retried: {why}"
            ))
        }
        Some(_) | None => Verdict::InProgress,
    };

    let progress = Progress {
        summary,
        total,
        running: active,
        final_error: None,
        wait: String::new(),
        slots: by_slot.into_values().map(describe_slot).collect(),
    };
    (progress, verdict)
}

/// Returns one task of the current run for each slot: the one in the earliest state, as the others failed before it.
fn representative_tasks<'a>(service: &Service, tasks: &'a [Task]) -> BTreeMap<String, &'a Task> {
    let run = service
        .job_status
        .as_ref()
        .map_or(0, |status| status.job_iteration.index);

    let mut by_slot: BTreeMap<String, &Task> = BTreeMap::new();
    for task in tasks {
        if task.job_iteration.as_ref().map(|version| version.index) != Some(run) {
            continue;
        }

        let earliest = by_slot.entry(slot_key(task)).or_insert(task);
        // Among terminated tasks, a completed one has the earliest state.
        if task.status.state < earliest.status.state {
            *earliest = task;
        }
    }
    by_slot
}

fn replicated_summary(
    completions: u64,
    concurrent: u64,
    completed: u64,
    active: u64,
) -> Vec<String> {
    let width = completions.to_string().len();
    let active_width = concurrent.to_string().len();
    let at_once = completions.saturating_sub(completed).min(concurrent);
    vec![
        format!("job progress: {completed:>width$} out of {completions} complete"),
        format!("active tasks: {active:>active_width$} out of {at_once:>active_width$} tasks"),
    ]
}

fn global_summary(total: u64, completed: u64) -> String {
    if total == 0 {
        return "job progress: waiting for tasks".to_owned();
    }
    let width = total.to_string().len();
    format!("job progress: {completed:>width$} out of {total} complete")
}

/// Returns the entry of [`Progress::slots`] for a task.
fn describe_slot(task: &Task) -> (String, (TaskState, String)) {
    let name = match task.slot {
        Some(slot) => (slot + 1).to_string(),
        None => task.node_id.clone(),
    };
    (name, (task.status.state, super::remark(task).to_owned()))
}

/// Returns true if a task failed and is not restarted. A task that will be restarted keeps its desired state until its
/// successor replaces it.
fn is_given_up(task: &Task) -> bool {
    task.desired_state == TaskState::Shutdown
        && matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    fn task(slot: u64, run: u64, state: &str) -> Task {
        let iteration = json!({"Index": run});
        read_value(
            json!({"ID": "x", "Slot": slot, "DesiredState": "complete", "JobIteration": iteration,
            "Status": {"State": state}}),
        )
        .unwrap()
    }

    fn service(mode: &serde_json::Value, desired: u64, completed: u64) -> Service {
        read_value(
            json!({"ID": "s", "Spec": {"Mode": mode}, "JobStatus": {"JobIteration": {"Index": 1}},
            "ServiceStatus": {"DesiredTasks": desired, "CompletedTasks": completed}}),
        )
        .unwrap()
    }

    #[test]
    fn progress_of_jobs_is_shown_as_docker_shows_it() {
        let mode = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 10}});
        let tasks = [
            task(0, 1, "complete"),
            task(1, 1, "failed"),
            task(1, 1, "running"),
            task(2, 1, "preparing"),
            task(0, 0, "running"),
        ];
        let (seen, verdict) = measure(&service(&mode, 2, 1), &tasks);
        assert_eq!(verdict, Verdict::InProgress);
        assert_eq!(
            seen.summary,
            [
                "job progress:  1 out of 10 complete",
                "active tasks: 2 out of 2 tasks"
            ]
        );
        assert_eq!(
            seen.slots["2"].0,
            TaskState::Running,
            "people count from one"
        );
        assert_eq!(seen.slots.len(), 3);
        assert_eq!(measure(&service(&mode, 0, 10), &[]).1, Verdict::Done);
        let global = json!({"GlobalJob": {}});
        assert_eq!(
            measure(&service(&global, 0, 0), &[]).1,
            Verdict::InProgress,
            "nothing is known yet"
        );
        let (seen, verdict) = measure(&service(&global, 1, 2), &[]);
        assert_eq!(
            (seen.summary, verdict),
            (
                vec!["job progress: 2 out of 3 complete".to_owned()],
                Verdict::InProgress
            )
        );
        assert_eq!(measure(&service(&global, 0, 3), &[]).1, Verdict::Done);
    }

    #[test]
    fn a_job_has_failed_when_what_is_not_done_is_not_tried_again() {
        let mode = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 2}});
        let given_up = |slot, state| Task {
            desired_state: TaskState::Shutdown,
            ..task(slot, 1, state)
        };
        let verdict = |completed, tasks: &[Task]| measure(&service(&mode, 0, completed), tasks).1;
        assert_eq!(
            verdict(0, &[task(0, 1, "failed")]),
            Verdict::InProgress,
            "it is tried again after a while"
        );
        assert_eq!(
            verdict(0, &[given_up(0, "failed")]),
            Verdict::InProgress,
            "the other one has not begun"
        );
        assert_eq!(
            verdict(0, &[given_up(0, "failed"), task(1, 1, "running")]),
            Verdict::InProgress
        );
        assert_eq!(
            verdict(1, &[given_up(0, "failed"), task(0, 1, "running")]),
            Verdict::InProgress,
            "it is tried again"
        );
        let over = verdict(1, &[given_up(0, "failed"), given_up(1, "complete")]);
        assert_eq!(
            over,
            Verdict::Failed("1 of 2 tasks failed and are not retried: ".to_owned())
        );
    }
}

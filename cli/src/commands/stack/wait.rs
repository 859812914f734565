//! The waits between two steps of a deployment: for a dependency, and for a replaced service to stop.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use shoal_compose::Condition;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::{ModeKind, STOP_GRACE_NANOS_DEFAULT};
use shoal_protocol::value::UpdateState;

use crate::client::Client;
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::{self, Changed, Intent, Observations, POLL_INTERVAL, Verdict, Watchdog};

/// Upper bound on the wait for a dependency without `--timeout`. Long, because images are pulled in that time.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time that tasks get to stop beyond their grace period.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// What a service needs of a dependency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// A condition of `depends_on`.
    Condition(Condition),
    /// All its traffic goes to its new version, which may still be watched.
    NewVersion,
}

/// Waits until `other` meets the condition on which the service `name` depends. Returns the reason if it does not.
pub(super) async fn for_dependency(
    client: &Client,
    name: &str,
    other: &Changed,
    need: Need,
    watchdog: &Watchdog,
) -> Result<Option<String>, CliError> {
    let since = Instant::now();
    let mut observations = Observations::default();
    let mut is_announced = false;
    loop {
        let (service, tasks) = progress::read_through_restart(client, other).await?;
        observations.note_limit(&service);
        let verdict = failed_update(other, &service).unwrap_or_else(|| match need {
            Need::Condition(condition) => verdict(condition, &service, &tasks),
            Need::NewVersion => serving_verdict(&service, &tasks),
        });
        let failure = match verdict {
            Verdict::Done => return Ok(None),
            Verdict::Failed(reason) => Some(reason),
            Verdict::InProgress
                if !watchdog.has_timeout() && since.elapsed() >= DEPENDENCY_TIMEOUT =>
            {
                Some(format!(
                    "not within {} minutes; use --timeout to wait longer",
                    DEPENDENCY_TIMEOUT.as_secs() / 60
                ))
            }
            Verdict::InProgress => watchdog.check(&mut observations, &tasks, Instant::now()),
        };
        if let Some(reason) = failure {
            return Ok(Some(format!(
                "{} did not {}: {reason}",
                other.name,
                verb(need)
            )));
        }

        if !is_announced {
            is_announced = true;
            eprintln!("{name} waits for {} to {}", other.name, verb(need));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until no task of a service runs.
pub(super) async fn until_stopped(
    client: &Client,
    service: &Service,
    watchdog: &Watchdog,
) -> Result<(), CliError> {
    let grace = service
        .spec
        .task_template
        .container_spec
        .stop_grace_period
        .unwrap_or(STOP_GRACE_NANOS_DEFAULT);
    let path = format!("/tasks?{}", query(&[Filter::new("service", &service.id)]));

    let since = Instant::now();
    while client
        .get::<Vec<Task>>(&path)
        .await?
        .iter()
        .any(has_process)
    {
        if since.elapsed() > Duration::from_nanos(grace) + STOP_MARGIN
            || watchdog.expired(Instant::now()).is_some()
        {
            let name = &service.spec.name;
            return Err(CliError::Failed(format!(
                "failed to stop {name} in time; see 'shoal service ps {name}'"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns true if a task has a process, or may still get one.
fn has_process(task: &Task) -> bool {
    let has_started = matches!(task.status.state, TaskState::Starting | TaskState::Running);
    has_started || (!is_retired(task) && task.status.state < TaskState::Starting)
}

/// Returns a failure if the update of a dependency was paused or rolled back, even though its old tasks may be healthy.
fn failed_update(changed: &Changed, service: &Service) -> Option<Verdict> {
    if changed.intent != Intent::Update {
        return None;
    }

    let update = service.update_status.as_ref()?;
    let has_failed = !matches!(update.state, UpdateState::Updating | UpdateState::Completed);
    has_failed.then(|| Verdict::Failed(update.message.clone()))
}

fn verb(need: Need) -> &'static str {
    match need {
        Need::Condition(Condition::Started) => "start",
        Need::Condition(Condition::Healthy) => "become healthy",
        Need::Condition(Condition::Completed) => "complete",
        Need::NewVersion => "serve its new version",
    }
}

/// Checks whether the `tasks` of a service's current version have all of its traffic.
fn serving_verdict(service: &Service, tasks: &[Task]) -> Verdict {
    if service.completed_replicas().is_some() {
        return Verdict::Done;
    }

    // A task that runs may still be held back by its guard.
    let is_checked =
        service.spec.guard().is_some() && service.update_state() == Some(UpdateState::Updating);
    if is_checked && !progress::is_watched(service) {
        return Verdict::InProgress;
    }
    verdict(Condition::Healthy, service, tasks)
}

/// Checks a condition against the tasks of a service's current version.
fn verdict(condition: Condition, service: &Service, tasks: &[Task]) -> Verdict {
    if service.schedule().is_some() {
        return Verdict::Done; // a deployment starts no run
    }
    if condition == Condition::Completed && service.spec.mode.is_job() {
        return progress::job_verdict(service, tasks);
    }

    let reached: BTreeSet<String> = tasks
        .iter()
        .filter(|task| meets(task, condition))
        .map(slot_name)
        .collect();
    if reached.len() as u64 >= wanted_slots(service) {
        return Verdict::Done;
    }

    // The condition can only fail once the cluster has given up on all tasks. Until then, a restart may still meet it.
    if tasks.is_empty() || !tasks.iter().all(is_retired) {
        return Verdict::InProgress;
    }
    let failed = tasks
        .iter()
        .find(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected));
    match failed {
        Some(task) => Verdict::Failed(task.status.err.clone()),
        None if condition == Condition::Healthy && service.completed_replicas().is_some() => {
            Verdict::Failed("it exited with status 0".to_owned())
        }
        None => Verdict::InProgress,
    }
}

/// Returns the number of slots that have to meet a condition.
fn wanted_slots(service: &Service) -> u64 {
    match service.spec.mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::ReplicatedJob {
            completions,
            concurrent,
        } => completions.min(concurrent),
        ModeKind::Global | ModeKind::GlobalJob => {
            // The number is 0 until the nodes are known.
            service
                .service_status
                .as_ref()
                .map_or(0, |status| status.desired_tasks)
                .max(1)
        }
    }
}

fn meets(task: &Task, condition: Condition) -> bool {
    let state = task.status.state;
    match condition {
        // A task that has already exited has started too.
        Condition::Started => (TaskState::Starting..=TaskState::Failed).contains(&state),
        // A task only counts as running once its health check succeeds.
        Condition::Healthy => !is_retired(task) && state == TaskState::Running,
        Condition::Completed => state == TaskState::Complete,
    }
}

fn is_retired(task: &Task) -> bool {
    task.desired_state > TaskState::Running
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_protocol::json::read_value;

    use super::*;

    fn task(text: &str) -> Value {
        let words: Vec<&str> = text.split(' ').collect();
        let slot: u64 = words[0].parse().unwrap();
        json!({"Slot": slot, "DesiredState": words[1], "Status": {"State": words[2], "Err": "exit 1"}})
    }

    #[test]
    fn a_condition_is_judged_by_the_tasks_of_each_slot() {
        use Condition::{Completed, Healthy, Started};
        let replicated = json!({"Replicated": {"Replicas": 2}});
        let job = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}});
        // Each task has its slot, its desired state and its state.
        for (condition, mode, tasks, want) in [
            (Started, &replicated, "", Verdict::InProgress),
            (
                Started,
                &replicated,
                "1 running starting",
                Verdict::InProgress,
            ),
            (
                Started,
                &replicated,
                "1 running starting, 2 shutdown complete",
                Verdict::Done,
            ),
            (
                Healthy,
                &replicated,
                "1 running running, 2 running starting",
                Verdict::InProgress,
            ),
            (
                Healthy,
                &replicated,
                "1 running running, 1 running running",
                Verdict::InProgress,
            ),
            (
                Healthy,
                &replicated,
                "1 running running, 2 running running",
                Verdict::Done,
            ),
            (
                Healthy,
                &replicated,
                "1 shutdown failed, 1 ready ready",
                Verdict::InProgress,
            ),
            (
                Completed,
                &replicated,
                "1 shutdown complete, 2 running running",
                Verdict::InProgress,
            ),
            (
                Completed,
                &replicated,
                "1 shutdown complete, 2 shutdown complete",
                Verdict::Done,
            ),
            (
                Completed,
                &replicated,
                "1 shutdown complete, 2 shutdown failed",
                Verdict::Failed("exit 1".to_owned()),
            ),
            // These tasks are of an earlier run.
            (
                Completed,
                &job,
                "1 shutdown complete, 2 shutdown complete",
                Verdict::InProgress,
            ),
        ] {
            let all: Value = tasks
                .split(", ")
                .filter(|text| !text.is_empty())
                .map(task)
                .collect();
            let all: Vec<Task> = read_value(all).unwrap();
            let status = json!({"DesiredTasks": 2, "CompletedTasks": 0});
            let run = json!({"JobIteration": {"Index": 1}});
            let service =
                json!({"Spec": {"Mode": mode}, "ServiceStatus": status, "JobStatus": run});
            assert_eq!(
                verdict(condition, &read_value(service).unwrap(), &all),
                want,
                "{condition:?}: {tasks}"
            );
        }
    }
}

//! Waits for the services that another one depends on.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use shoal_compose::{Condition, Dependency};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::ModeKind;

use crate::client::{Client, escape};
use crate::commands::tasks::slot_name;
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::progress::{self, Stand};

/// Time between two looks at a service.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Upper bound on the time that a service waits for another one. Long, because images are pulled in that time.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Waits until another service is in the state that a service needs.
pub(super) async fn wait(client: &Client, name: &str, dependency: &Dependency) -> Result<(), CliError> {
    let other = &dependency.service;
    let since = Instant::now();
    let mut is_told = false;
    loop {
        let service: Service = client.get(&format!("/services/{}?status=true", escape(other))).await?;
        let filters = [Filter::new("service", &service.id), Filter::new("_up-to-date", "true")];
        let tasks: Vec<Task> = client.get(&format!("/tasks?{}", query(&filters))).await?;
        let reason = match stand(dependency.condition, &service, &tasks) {
            Stand::Done => return Ok(()),
            Stand::Failed(reason) => reason,
            Stand::UnderWay if since.elapsed() < DEPENDENCY_TIMEOUT => {
                if !std::mem::replace(&mut is_told, true) {
                    eprintln!("{name} waits for {other} to {}", word(dependency.condition));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Stand::UnderWay => format!("not within {} minutes", DEPENDENCY_TIMEOUT.as_secs() / 60),
        };
        let text = format!(
            "{other} did not {}: {reason}; see shoal service ps --no-trunc {other}",
            word(dependency.condition)
        );
        if dependency.is_required {
            return Err(CliError::Failed(format!("{name} is not deployed, as {text}")));
        }
        eprintln!("{name} goes on, though {}", crate::table::printable(&text));
        return Ok(());
    }
}

fn word(condition: Condition) -> &'static str {
    match condition {
        Condition::Started => "start",
        Condition::Healthy => "become healthy",
        Condition::Completed => "complete",
    }
}

/// Judges a service by the tasks of its present version. A task only counts as running once its health check succeeds.
fn stand(condition: Condition, service: &Service, tasks: &[Task]) -> Stand {
    if condition == Condition::Completed && service.spec.mode.is_job() {
        return progress::job(service, tasks);
    }
    let slots = |is_so: &dyn Fn(&Task) -> bool| {
        let slots: BTreeSet<String> = tasks.iter().filter(|task| is_so(task)).map(slot_name).collect();
        slots.len() as u64
    };
    let is_over = |task: &Task| task.desired_state > TaskState::Running;
    let has_failed = |task: &Task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
    let wanted = match service.spec.mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::ReplicatedJob { completions, concurrent } => completions.min(concurrent),
        ModeKind::Global | ModeKind::GlobalJob => {
            // The number is 0 until the nodes are known.
            service.service_status.as_ref().map_or(0, |status| status.desired_tasks).max(1)
        }
    };
    let reached = match condition {
        Condition::Started => slots(&|task| (TaskState::Starting..=TaskState::Failed).contains(&task.status.state)),
        Condition::Healthy => slots(&|task| !is_over(task) && task.status.state == TaskState::Running),
        Condition::Completed => slots(&|task| task.status.state == TaskState::Complete),
    };
    if reached >= wanted {
        return Stand::Done;
    }
    let given_up = tasks.iter().find(|task| is_over(task) && has_failed(task));
    match given_up.filter(|_| tasks.iter().all(is_over)) {
        Some(task) => Stand::Failed(task.status.err.clone()),
        None => Stand::UnderWay,
    }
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
    fn a_service_is_as_far_as_its_tasks() {
        use Condition::{Completed, Healthy, Started};
        let replicated = json!({"Replicated": {"Replicas": 2}});
        let job = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}});
        // Each task has its slot, its desired state and its state.
        for (condition, mode, tasks, want) in [
            (Started, &replicated, "", Stand::UnderWay),
            (Started, &replicated, "1 running starting", Stand::UnderWay),
            (Started, &replicated, "1 running starting, 2 shutdown complete", Stand::Done),
            (Healthy, &replicated, "1 running running, 2 running starting", Stand::UnderWay),
            (Healthy, &replicated, "1 running running, 1 running running", Stand::UnderWay),
            (Healthy, &replicated, "1 running running, 2 running running", Stand::Done),
            (Healthy, &replicated, "1 shutdown failed, 1 ready ready", Stand::UnderWay),
            (Completed, &replicated, "1 shutdown complete, 2 running running", Stand::UnderWay),
            (Completed, &replicated, "1 shutdown complete, 2 shutdown complete", Stand::Done),
            (Completed, &replicated, "1 shutdown complete, 2 shutdown failed", Stand::Failed("exit 1".to_owned())),
            // These tasks are of an earlier run.
            (Completed, &job, "1 shutdown complete, 2 shutdown complete", Stand::UnderWay),
        ] {
            let all: Value = tasks.split(", ").filter(|text| !text.is_empty()).map(task).collect();
            let all: Vec<Task> = read_value(all).unwrap();
            let status = json!({"DesiredTasks": 2, "CompletedTasks": 0});
            let run = json!({"JobIteration": {"Index": 1}});
            let service = json!({"Spec": {"Mode": mode}, "ServiceStatus": status, "JobStatus": run});
            assert_eq!(stand(condition, &read_value(service).unwrap(), &all), want, "{condition:?}: {tasks}");
        }
    }
}

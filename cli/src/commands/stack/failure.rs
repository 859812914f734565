//! Explains a service that failed to deploy: the last output of its task, and which version still runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task, Unhealthy, UpdateMessage, frame};
use shoal_protocol::value::UpdateState;
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::client::{Client, escape};
use crate::commands::tasks::{image_name, slot_name};
use crate::filter::{Filter, query};
use crate::progress::{self, Changed};

/// Number of lines of a task's output that are shown.
const LOG_LINES: usize = 15;
/// Limits for fetching those lines. If one is exceeded, the output is omitted.
const LOG_BYTES_MAX: usize = 1 << 20;
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a service after a failed deployment.
#[derive(Debug, Default)]
pub(super) struct Explanation {
    /// Lines for the user.
    pub(super) lines: Vec<String>,
    /// True if the cluster has restored the previous spec.
    pub(super) is_rolled_back: bool,
}

/// Returns the reason for a failed update without the wording of Docker's API; `None` for any other reason.
pub(super) fn in_plain_words(
    name: &str,
    reason: &str,
    explanation: &Explanation,
) -> Option<String> {
    let UpdateMessage::Failed { cause, .. } = UpdateMessage::parse(reason)? else {
        return None;
    };

    let cause = match Unhealthy::parse(cause) {
        Some(Unhealthy { output: "" }) => "its health check failed".to_owned(),
        Some(Unhealthy { output }) => format!("its health check failed: {output}"),
        None if cause.is_empty() => "it exited with 0".to_owned(),
        None => cause.trim_start_matches("task: ").to_owned(),
    };
    let state = if explanation.is_rolled_back {
        "was rolled back"
    } else {
        "its update is paused"
    };
    Some(format!(
        "{name}: the new version failed, and {state}: {cause}"
    ))
}

/// Collects diagnostics for a failed service. Omits what cannot be fetched, as the failure itself matters more.
pub(super) async fn explain(client: &Client, changed: &Changed, before: &Cluster) -> Explanation {
    let name = &changed.name;
    let path = format!("/tasks?{}", query(&[Filter::new("service", &changed.id)]));
    let (Ok((service, current)), Ok(all)) = (
        progress::read(client, changed).await,
        client.get::<Vec<Task>>(&path).await,
    ) else {
        return Explanation::default();
    };

    let mut lines = Vec::new();
    let earlier = before.tasks.get(&changed.id).into_iter().flatten();
    let earlier_ids = earlier.map(|task| &task.id).collect();
    if let Some(task) = find_culprit(&service, &current, &all, &earlier_ids)
        && let Ok(Some(output)) = timeout(LOG_TIMEOUT, last_output(client, task)).await
    {
        lines.push(format!(
            "Last output of {name}.{} on {}:",
            slot_name(task),
            task.node_name()
        ));
        lines.extend(output.lines().map(|line| format!("  | {line}")));
    }
    lines.extend(running_versions(&service, &current, &all));

    Explanation {
        lines,
        is_rolled_back: service.update_state() == Some(UpdateState::RollbackCompleted),
    }
}

/// Returns the task whose output most likely explains the failure. `current` are the tasks of the current spec, and
/// `earlier_ids` those that existed before the deployment.
fn find_culprit<'a>(
    service: &Service,
    current: &[Task],
    all: &'a [Task],
    earlier_ids: &BTreeSet<&String>,
) -> Option<&'a Task> {
    let message = service
        .update_status
        .as_ref()
        .map_or("", |update| &update.message);
    let blamed = match UpdateMessage::parse(message) {
        Some(UpdateMessage::Failed { task, .. }) => Some(task),
        Some(UpdateMessage::InProgress { .. }) | None => None,
    };

    // Only a task that got as far as starting can have output.
    let candidates = all
        .iter()
        .filter(|task| (TaskState::Starting..=TaskState::Failed).contains(&task.status.state))
        .filter(|task| {
            !earlier_ids.contains(&task.id) || current.iter().any(|own| own.id == task.id)
        });
    // In order of preference: the task that the update blames, unless it predates this deployment; a failed task; any
    // other that is not running; the newest.
    candidates.max_by_key(|task| {
        (
            Some(&*task.id) == blamed && !earlier_ids.contains(&task.id),
            task.status.state == TaskState::Failed,
            task.status.state != TaskState::Running,
            &task.created_at,
        )
    })
}

async fn last_output(client: &Client, task: &Task) -> Option<String> {
    let path = format!(
        "/tasks/{}/logs?stdout=1&stderr=1&tail={LOG_LINES}",
        escape(&task.id)
    );
    let body = Limited::new(client.stream(&path).await.ok()?, LOG_BYTES_MAX)
        .collect()
        .await
        .ok()?
        .to_bytes();

    let mut rest = &body[..];
    let mut output = Vec::new();
    while let Ok(Some((_, payload))) = frame::decode(rest) {
        output.extend_from_slice(payload);
        rest = &rest[frame::HEADER_BYTES + payload.len()..];
    }
    // The output of a terminal has no frames.
    output.extend_from_slice(rest);

    (!output.is_empty()).then(|| String::from_utf8_lossy(&output).into_owned())
}

/// Returns a line for each version that has running or starting tasks. `current` are the tasks of the current spec.
fn running_versions(service: &Service, current: &[Task], all: &[Task]) -> Vec<String> {
    let name = &service.spec.name;
    let is_rolled_back = service.update_status.as_ref().is_some_and(|update| {
        matches!(
            update.state,
            UpdateState::RollbackStarted
                | UpdateState::RollbackPaused
                | UpdateState::RollbackCompleted
        )
    });

    let mut running: BTreeMap<(bool, String), usize> = BTreeMap::new();
    for task in all
        .iter()
        .filter(|task| task.desired_state.max(task.status.state) <= TaskState::Running)
    {
        // After a rollback, the current spec is the previous version.
        let is_new = current.iter().any(|own| own.id == task.id) != is_rolled_back;
        let image = image_name(&task.spec.container_spec.image, false);
        *running.entry((is_new, image)).or_default() +=
            usize::from(task.status.state == TaskState::Running);
    }

    let lines: Vec<String> = running
        .into_iter()
        .filter_map(|((is_new, image), count)| describe_version(name, is_new, &image, count))
        .collect();
    if lines.is_empty() {
        vec![format!("{name}: no task is running")]
    } else {
        lines
    }
}

/// Describes a version with `count` running tasks; `None` for a new version without any.
fn describe_version(name: &str, is_new: bool, image: &str, count: usize) -> Option<String> {
    let tasks = if count == 1 {
        "1 task".to_owned()
    } else {
        format!("{count} tasks")
    };

    match (is_new, count) {
        (true, 0) => None,
        (true, _) => Some(format!(
            "{name}: the new version ({image}) runs with {tasks}"
        )),
        (false, 0) => Some(format!(
            "{name}: the previous version ({image}) is starting again"
        )),
        (false, _) => Some(format!(
            "{name}: the previous version ({image}) still serves with {tasks}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_told_without_the_wording_of_the_api() {
        let rolled_back = Explanation {
            is_rolled_back: true,
            ..Explanation::default()
        };
        let start = "s_web: service rolled back: update rolled back due to failure or early termination of task t1";

        for (cause, want) in [
            (": task: non-zero exit (1)", "non-zero exit (1)"),
            (
                ": task: non-zero exit (137): dockerexec: unhealthy container: 404",
                "its health check failed: 404",
            ),
            ("", "it exited with 0"),
        ] {
            assert_eq!(
                in_plain_words("s_web", &format!("{start}{cause}"), &rolled_back).unwrap(),
                format!("s_web: the new version failed, and was rolled back: {want}")
            );
        }
        assert_eq!(in_plain_words("s_web", "timed out", &rolled_back), None);
    }
}

//! Explains a failed release: its causes, the last output of the tasks to blame, and which version still runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use http_body_util::{BodyExt, Limited};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task, frame};
use shoal_release::report::{Diagnosis, StepOutline};
use shoal_release::{Cause, Change, Failure};
use tokio::time::timeout;

use crate::client::{Client, escape};
use crate::commands::tasks::{image_name, slot_name};
use crate::error::CliError;
use crate::filter::{Filter, query};

mod trace;

/// Number of lines of a task's output that are fetched. A stack trace may have hundreds.
const LOG_LINES: usize = 1000;
/// Limits for fetching those lines. If one is exceeded, the output is omitted.
const LOG_BYTES_MAX: usize = 16 << 20;
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound on the new versions whose output is shown for a route that fails.
const SUSPECTS_MAX: usize = 3;

/// What the user is told about a failed release.
#[derive(Debug, Default)]
pub(super) struct Explanation {
    /// A line for each cause, the first one first.
    pub(super) reasons: Vec<String>,
    /// The output and the versions of the services to blame.
    pub(super) details: Vec<String>,
    /// The services that the cluster itself rolls back.
    pub(super) rolled_back: Vec<String>,
}

/// A written step whose new version may be to blame.
struct Suspect<'a> {
    step: &'a StepOutline,
    /// The index that its write gave to the service and its new tasks.
    index: Option<u64>,
    failure: Option<&'a Failure>,
}

impl Explanation {
    /// Collects diagnostics for the steps that were written. Omits what cannot be fetched, as the failure itself matters more.
    pub(super) async fn gather(
        client: &Client,
        diagnosis: &Diagnosis,
        steps: &[StepOutline],
    ) -> Self {
        let written = || {
            steps
                .iter()
                .filter_map(|step| Some((step, *diagnosis.indices.get(&step.name)?)))
        };
        let mut explanation = Self::default();
        let mut suspects = Vec::new();
        for cause in &diagnosis.causes {
            let Some((name, failure)) = cause.culprit() else {
                explanation.reasons.push(cause.to_string());
                continue;
            };
            let step = written().find(|(step, _)| step.name == name);
            suspects.extend(step.map(|(step, index)| Suspect {
                step,
                index,
                failure: Some(failure),
            }));

            let undo = diagnosis.undo.as_ref();
            let mut returns =
                undo.is_some_and(|undo| undo.returning.iter().any(|other| other == name));
            if matches!(failure, Failure::RolledBack(_)) {
                explanation.rolled_back.push(name.to_owned());
                returns = true;
            }
            let plain = in_plain_words(name, failure, returns);
            // Docker's message names no cause for an exit with 0.
            let reason = match failure.blame() {
                Some((_, "")) => format!("{cause}: it exited with 0"),
                Some(_) | None => cause.to_string(),
            };
            explanation.reasons.push(plain.unwrap_or(reason));
        }

        // A proxy in front has the route, but the new version behind it has the error.
        if matches!(diagnosis.causes[..], [Cause::Route { .. }]) {
            let mut servers = Vec::from_iter(written());
            servers.retain(|(step, _)| step.change.has_new_spec() && step.checks_readiness);
            if servers.iter().any(|(step, _)| step.is_guarded) {
                servers.retain(|(step, _)| step.is_guarded);
            }
            let servers = servers.into_iter().take(SUSPECTS_MAX);
            suspects.extend(servers.map(|(step, index)| Suspect {
                step,
                index,
                failure: None,
            }));
        }

        let details = join_all(suspects.iter().map(|suspect| explain(client, suspect))).await;
        explanation.details = details.into_iter().flatten().flatten().collect();
        explanation
    }
}

/// Returns the reason for a failed update without the wording of Docker's API; `None` for any other failure.
fn in_plain_words(name: &str, failure: &Failure, returns: bool) -> Option<String> {
    let cause = failure.in_plain_words()?;
    let state = if returns {
        "was rolled back"
    } else {
        "its update is paused"
    };
    Some(format!(
        "{name}: the new version failed, and {state}: {cause}"
    ))
}

/// Returns the last output of a service's new version, and which versions run.
async fn explain(client: &Client, suspect: &Suspect<'_>) -> Result<Vec<String>, CliError> {
    let Suspect {
        step,
        index,
        failure,
    } = *suspect;
    let name = &step.name;
    let path = format!("/services/{}", escape(name));
    let service: Service = client.get(&path).await?;
    let of_service = Filter::new("service", &service.id);
    let filters = [of_service, Filter::new("_up-to-date", "true")];
    let all: Vec<Task> = client
        .get(&format!("/tasks?{}", query(&filters[..1])))
        .await?;
    let current: Vec<Task> = client.get(&format!("/tasks?{}", query(&filters))).await?;

    // The cluster's rollback or the undo may have replaced the spec by now, also between these requests.
    let service: Service = client.get(&path).await?;
    let is_replaced = index.is_some_and(|index| service.version.index > index)
        && current.iter().all(|task| Some(task.version.index) != index);
    let is_new = |task: &Task| {
        if is_replaced {
            Some(task.version.index) == index
        } else {
            current.iter().any(|own| own.id == task.id)
        }
    };

    // A rollback may return to a task that still runs. One that has ended earlier belongs to another release.
    let is_of_release = |task: &Task| {
        !step.change.has_new_spec()
            || Some(task.version.index) >= index
            || task.desired_state <= TaskState::Running
    };
    let candidates = all
        .iter()
        .filter(|task| is_new(task) && is_of_release(task));

    let mut lines = Vec::new();
    if let Some(task) = find_culprit(candidates, failure)
        && let Ok(Some(output)) = timeout(LOG_TIMEOUT, last_output(client, task)).await
    {
        lines.push(format!(
            "Last output of {name}.{} on {}:",
            slot_name(task),
            task.node_name()
        ));
        lines.extend(
            trace::shorten(&output)
                .iter()
                .map(|line| format!("  | {line}")),
        );
        // An undo removes a new service. Its log is then found by its name only.
        let source = if step.change == Change::Create {
            name
        } else {
            &task.id
        };
        lines.push(format!(
            "For its full log, run: shoal service logs {source}"
        ));
    }
    if let Some(failure) = failure {
        lines.extend(running_versions(name, &all, is_new, failure));
    } else if lines.is_empty() {
        lines.push(format!(
            "{name}: the new version may be the cause, but has printed nothing"
        ));
    }
    Ok(lines)
}

/// Returns the task of the new version whose output most likely explains the failure.
fn find_culprit<'a>(
    tasks: impl Iterator<Item = &'a Task>,
    failure: Option<&Failure>,
) -> Option<&'a Task> {
    let blamed = failure.and_then(Failure::blame).map(|(task, _)| task);

    // Only a task that got as far as starting can have output.
    let started =
        tasks.filter(|task| (TaskState::Starting..=TaskState::Failed).contains(&task.status.state));
    // In order of preference: the task that the update blames; a failed task; any other that is not running; the newest.
    started.max_by_key(|task| {
        (
            Some(&*task.id) == blamed,
            task.status.state == TaskState::Failed,
            task.status.state != TaskState::Running,
            &task.created_at,
        )
    })
}

async fn last_output(client: &Client, task: &Task) -> Option<String> {
    let path = format!(
        "/tasks/{}/logs?stdout=1&stderr=1&check=1&tail={LOG_LINES}",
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

    (!output.is_empty()).then(|| String::from_utf8_lossy_owned(output))
}

/// Returns a line for each version that has running or starting tasks.
fn running_versions(
    name: &str,
    all: &[Task],
    is_new: impl Fn(&Task) -> bool,
    failure: &Failure,
) -> Vec<String> {
    let mut running: BTreeMap<(bool, String), usize> = BTreeMap::new();
    for task in all
        .iter()
        .filter(|task| task.desired_state.max(task.status.state) <= TaskState::Running)
    {
        let image = image_name(&task.spec.container_spec.image, false);
        *running.entry((is_new(task), image)).or_default() +=
            usize::from(task.status.state == TaskState::Running);
    }

    let lines: Vec<String> = running
        .into_iter()
        .filter_map(|((is_new, image), count)| describe_version(name, is_new, &image, count))
        .collect();
    if !lines.is_empty() {
        lines
    } else if matches!(failure, Failure::UpdatePaused(_)) {
        vec![format!(
            "{name}: no task is running; the update is paused, so the next one gets the previous version"
        )]
    } else {
        vec![format!("{name}: no task is running")]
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
        let start = "update rolled back due to failure or early termination of task t1";

        for (cause, want) in [
            (": task: non-zero exit (1)", "non-zero exit (1)"),
            (
                ": task: non-zero exit (137): dockerexec: unhealthy container: 404",
                "its health check failed: 404",
            ),
            ("", "it exited with 0"),
        ] {
            assert_eq!(
                in_plain_words(
                    "s_web",
                    &Failure::RolledBack(format!("{start}{cause}")),
                    true
                )
                .unwrap(),
                format!("s_web: the new version failed, and was rolled back: {want}")
            );
        }
        assert_eq!(in_plain_words("s_web", &Failure::Exited, true), None);
    }

    #[test]
    fn only_a_paused_update_promises_the_previous_version_while_no_task_runs() {
        for (failure, want) in [
            (Failure::UpdatePaused(String::new()), true),
            (Failure::NotRestarted(String::new()), false),
        ] {
            let lines = running_versions("s_db", &[], |_| true, &failure).concat();
            assert!(lines.starts_with("s_db: no task is running"), "{lines}");
            assert_eq!(lines.contains("previous version"), want, "{lines}");
        }
    }
}

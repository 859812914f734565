//! Explains a failed release: its causes, the last output of the tasks to blame, and which version still runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use http_body_util::{BodyExt, Limited};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task, Unhealthy, UpdateMessage, frame};
use shoal_protocol::value::UpdateState;
use shoal_release::{Cause, Failure, Undo, is_same_version};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::plan::{Action, ServiceStep};
use crate::client::{Client, escape};
use crate::commands::tasks::{image_name, slot_name};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::output::is_for_people;

mod trace;

/// Number of lines of a task's output that are fetched. A stack trace may have hundreds.
const LOG_LINES: usize = 1000;
/// Limits for fetching those lines. If one is exceeded, the output is omitted.
const LOG_BYTES_MAX: usize = 16 << 20;
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

const EXITED: &str = "it exited with 0";

/// Upper bound on the new versions whose output is shown for a route that fails.
const SUSPECTS_MAX: usize = 3;

/// What the user is told about a failed release.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// A line for each cause, the first one first.
    pub(super) reasons: Vec<String>,
    /// The output and the versions of the services to blame.
    pub(super) details: Vec<String>,
    /// The services that the cluster itself rolls back.
    pub(super) rolled_back: Vec<String>,
}

impl Report {
    /// Collects diagnostics for the `written` steps. Omits what cannot be fetched, as the failure itself matters more.
    pub(super) async fn gather(
        client: &Client,
        causes: &[Cause],
        undo: Option<&Undo>,
        written: &[ServiceStep],
        before: &Cluster,
    ) -> Self {
        let mut report = Self::default();
        let mut suspects: Vec<(&ServiceStep, Option<&Failure>)> = Vec::new();
        for cause in causes {
            let Some((name, failure)) = cause.culprit() else {
                report.reasons.push(cause.to_string());
                continue;
            };
            let step = written.iter().find(|step| step.spec.name == name);
            suspects.extend(step.map(|step| (step, Some(failure))));

            let mut returns =
                undo.is_some_and(|undo| undo.returning.iter().any(|(other, _)| other == name));
            if matches!(failure, Failure::RolledBack(_)) {
                report.rolled_back.push(name.to_owned());
                returns = true;
            }
            let plain = in_plain_words(name, failure, returns).filter(|_| is_for_people());
            // Docker's message names no cause for an exit with 0.
            let reason = match blame(failure) {
                Some((_, "")) => format!("{cause}: {EXITED}"),
                Some(_) | None => cause.to_string(),
            };
            report.reasons.push(plain.unwrap_or(reason));
        }

        // A proxy in front has the route, but the new version behind it has the error.
        if matches!(causes, [Cause::Route { .. }]) {
            let mut servers = Vec::from_iter(written);
            servers.retain(|step| step.action != Action::Keep && step.spec.checks_readiness());
            if servers.iter().any(|step| step.spec.is_guarded()) {
                servers.retain(|step| step.spec.is_guarded());
            }
            suspects.extend(
                servers
                    .into_iter()
                    .take(SUSPECTS_MAX)
                    .map(|step| (step, None)),
            );
        }

        let explanations = suspects
            .into_iter()
            .map(|(step, failure)| explain(client, step, failure, before));
        report.details = join_all(explanations)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect();
        report
    }
}

/// Returns the task and the cause in the message of a failed update.
fn blame(failure: &Failure) -> Option<(&str, &str)> {
    let (Failure::UpdatePaused(message)
    | Failure::RolledBack(message)
    | Failure::RollbackPaused(message)) = failure
    else {
        return None;
    };
    match UpdateMessage::parse(message)? {
        UpdateMessage::Failed { task, cause, .. } => Some((task, cause)),
        UpdateMessage::InProgress { .. } => None,
    }
}

/// Returns the reason for a failed update without the wording of Docker's API; `None` for any other failure.
fn in_plain_words(name: &str, failure: &Failure, returns: bool) -> Option<String> {
    let (_, cause) = blame(failure)?;
    let cause = match Unhealthy::parse(cause) {
        Some(Unhealthy { output: "" }) => "its health check failed".to_owned(),
        Some(Unhealthy { output }) => format!("its health check failed: {output}"),
        None if cause.is_empty() => EXITED.to_owned(),
        None => cause.trim_start_matches("task: ").to_owned(),
    };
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
async fn explain(
    client: &Client,
    step: &ServiceStep,
    failure: Option<&Failure>,
    before: &Cluster,
) -> Result<Vec<String>, CliError> {
    let name = &step.spec.name;
    let service: Service = client.get(&format!("/services/{}", escape(name))).await?;
    let of_service = Filter::new("service", &service.id);
    let filters = [of_service, Filter::new("_up-to-date", "true")];
    let all: Vec<Task> = client
        .get(&format!("/tasks?{}", query(&filters[..1])))
        .await?;
    let current: Vec<Task> = client.get(&format!("/tasks?{}", query(&filters))).await?;

    // After a rollback, the current spec is the previous version.
    let is_restored = match service.update_state() {
        Some(UpdateState::RollbackStarted) => !is_same_version(&step.spec, &service.spec),
        Some(UpdateState::RollbackPaused | UpdateState::RollbackCompleted) => true,
        Some(UpdateState::Updating | UpdateState::Paused | UpdateState::Completed) | None => false,
    } && step.action != Action::Rollback;
    let is_new = |task: &Task| current.iter().any(|own| own.id == task.id) != is_restored;

    let mut lines = Vec::new();
    let written_after = before
        .services
        .get(name)
        .filter(|_| step.action != Action::Keep)
        .map(|service| service.version.index);
    // A rollback may return to a task that still runs. One that has ended earlier belongs to another release.
    let is_of_release = |task: &Task| {
        Some(task.version.index) > written_after
            || !is_restored && task.desired_state <= TaskState::Running
    };
    let candidates = all
        .iter()
        .filter(|task| is_new(task) && is_of_release(task));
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
        let source = if step.action == Action::Create {
            name
        } else {
            &task.id
        };
        lines.push(format!(
            "For its full log, run: shoal service logs {source}"
        ));
    }
    if failure.is_some() {
        lines.extend(running_versions(name, &all, is_new));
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
    let blamed = failure.and_then(blame).map(|(task, _)| task);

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

/// Returns a line for each version that has running or starting tasks.
fn running_versions(name: &str, all: &[Task], is_new: impl Fn(&Task) -> bool) -> Vec<String> {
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
}

//! Derives the outcome of a deployment from the state of its services, whether or not its client saw the end. Pure.

use serde::{Deserialize, Serialize};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::value::UpdateState;

use super::cluster::Cluster;
use super::plan::{Action, Plan, diff};
use crate::progress::newest_by_slot;

/// The result of a deployment or rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    /// Its client made all changes without waiting, and the cluster has not finished yet.
    Detached,
    Failed,
    /// It has failed, whatever its services do now. The history shows this as [`Self::Failed`].
    Rejected,
    /// Its services run, but a route that responded before the deployment no longer does.
    Unhealthy,
    /// It is still running, or its client exited before it had made all changes.
    Unfinished,
}

impl Outcome {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Detached => "detached",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Unhealthy => "unhealthy",
            Self::Unfinished => "unfinished",
        }
    }

    pub(super) fn from_name(name: &str) -> Self {
        let known = [
            Self::Succeeded,
            Self::Detached,
            Self::Failed,
            Self::Rejected,
            Self::Unhealthy,
        ];
        known
            .into_iter()
            .find(|outcome| outcome.name() == name)
            .unwrap_or(Self::Unfinished)
    }
}

/// The change that a deployment makes to one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Expected {
    name: String,
    /// The service's version index before the change; 0 for a new service.
    index: u64,
    /// A hash of its new version.
    version: String,
    is_rollback: bool,
    runs_once: bool,
    /// True if the cluster cannot finish the deployment alone: the client checks routes, or prunes.
    needs_client: bool,
}

impl Expected {
    /// Returns the service once the change has been written, which increases its index.
    pub(super) fn written<'a>(&self, cluster: &'a Cluster) -> Option<&'a Service> {
        cluster
            .services
            .get(&self.name)
            .filter(|service| service.version.index > self.index)
    }
}

/// The cluster's progress with such a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Pending,
    /// Its tasks are running, but may still fail at any moment.
    Running,
    /// Its update or its work is complete.
    Complete,
    Failed,
}

/// Returns the changes of a plan.
pub(super) fn expected(plan: &Plan, cluster: &Cluster) -> Vec<Expected> {
    let mut expected = Vec::new();
    for step in plan
        .services
        .iter()
        .filter(|step| step.action != Action::Keep)
    {
        let running = cluster.services.get(&step.spec.name);
        expected.push(Expected {
            name: step.spec.name.clone(),
            index: running.map_or(0, |service| service.version.index),
            version: diff::version_of(&step.spec.task_template.container_spec),
            is_rollback: step.action == Action::Rollback,
            runs_once: step.is_one_shot || step.spec.mode.is_job(),
            needs_client: !plan.release.fronts.is_empty() || !plan.pruned.is_empty(),
        });
    }
    expected
}

/// Returns the actual outcome of a deployment, given the one that its client has `reported`.
pub(super) fn settle(reported: Outcome, expected: &[Expected], cluster: &Cluster) -> Outcome {
    if reported == Outcome::Rejected {
        return Outcome::Failed;
    }
    // The client saw the services converge, so their later state says nothing about this deployment.
    if matches!(reported, Outcome::Succeeded | Outcome::Unhealthy) || expected.is_empty() {
        return reported;
    }

    let states: Vec<State> = expected
        .iter()
        .map(|change| state(change, cluster))
        .collect();
    // A task in a crash loop also runs at times, so running tasks do not overrule a failure that the client reported.
    let is_in_doubt = reported == Outcome::Failed && states.contains(&State::Running);
    let lacks_client =
        reported == Outcome::Unfinished && expected.iter().any(|change| change.needs_client);
    if states.contains(&State::Failed) {
        Outcome::Failed
    } else if states.contains(&State::Pending) || is_in_doubt || lacks_client {
        reported
    } else {
        Outcome::Succeeded
    }
}

fn state(expected: &Expected, cluster: &Cluster) -> State {
    let Some(service) = expected.written(cluster) else {
        return State::Pending;
    };
    // The service was written, but has another version: the update was rolled back or overwritten.
    if diff::version_of(&service.spec.task_template.container_spec) != expected.version {
        return State::Failed;
    }

    match service.update_state() {
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => State::Failed,
        Some(UpdateState::RollbackStarted | UpdateState::RollbackCompleted)
            if !expected.is_rollback =>
        {
            State::Failed
        }
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => State::Pending,
        Some(UpdateState::Completed | UpdateState::RollbackCompleted) if !expected.runs_once => {
            State::Complete
        }
        // A deployment starts no run of a scheduled job, so there are no tasks to wait for.
        Some(_) | None if service.schedule().is_some() => State::Complete,
        Some(_) | None => state_of_tasks(service, expected.runs_once, cluster),
    }
}

/// Derives the state of a service from the newest task of each slot.
fn state_of_tasks(service: &Service, runs_once: bool, cluster: &Cluster) -> State {
    let version = diff::version_of(&service.spec.task_template.container_spec);
    let mut newest = Vec::from_iter(newest_by_slot(tasks(service, cluster)).into_values());
    newest.retain(|task| diff::version_of(&task.spec.container_spec) == version);

    let mut running = 0;
    let mut complete = 0;
    for task in newest {
        // True if the cluster no longer wants the task to run.
        let is_final = task.desired_state > TaskState::Running;
        match task.status.state {
            TaskState::Running if !runs_once && !is_final => running += 1,
            TaskState::Complete if is_final => complete += 1,
            TaskState::Failed if is_final => return State::Failed,
            _ if is_final && !runs_once => {}
            _ => return State::Pending,
        }
    }

    if running + complete < service.spec.tasks_at_once().unwrap_or(1) {
        State::Pending
    } else if running > 0 {
        State::Running
    } else {
        State::Complete
    }
}

fn tasks<'a>(service: &Service, cluster: &'a Cluster) -> impl Iterator<Item = &'a Task> + use<'a> {
    cluster.tasks.get(&service.id).into_iter().flatten()
}

/// Returns true if a service need not be monitored: no update is in progress, all its tasks run, and no task of its
/// current version has crashed.
pub(super) fn is_steady(service: &Service, cluster: &Cluster) -> bool {
    let version = diff::version_of(&service.spec.task_template.container_spec);
    let has_crashed = tasks(service, cluster).any(|task| {
        task.status.state == TaskState::Failed
            && diff::version_of(&task.spec.container_spec) == version
    });
    let is_at_rest = matches!(
        service.update_state(),
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted)
    );

    let state = state_of_tasks(service, false, cluster);
    is_at_rest && !has_crashed && matches!(state, State::Running | State::Complete)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    /// Returns a cluster whose service `web` has this index, image, update state and one task.
    fn cluster(index: u64, image: &str, update: &str, task: &str) -> Cluster {
        let template = json!({"ContainerSpec": {"Image": image}});
        let mut service =
            json!({"ID": "web", "Version": {"Index": index}, "Spec": {"TaskTemplate": template}});
        if !update.is_empty() {
            service["UpdateStatus"] = json!({"State": update});
        }
        let task = json!({"Slot": 1, "Spec": template, "DesiredState": "running", "Status": {"State": task}});

        Cluster {
            services: [("web".to_owned(), read_value(service).unwrap())].into(),
            tasks: [("web".to_owned(), vec![read_value(task).unwrap()])].into(),
            ..Cluster::default()
        }
    }

    #[test]
    fn the_cluster_decides_what_a_client_has_not_seen() {
        use Outcome::{Detached, Failed, Succeeded, Unfinished};
        let new = &cluster(2, "v2", "", "running").services["web"].spec;
        let expected = [Expected {
            name: "web".into(),
            index: 1,
            version: diff::version_of(&new.task_template.container_spec),
            ..Expected::default()
        }];

        for (reported, (index, image, update, task), want) in [
            (Unfinished, (1, "v1", "completed", "running"), Unfinished),
            (Detached, (2, "v2", "updating", "running"), Detached),
            (Detached, (2, "v2", "completed", "running"), Succeeded),
            (Unfinished, (2, "v2", "", "starting"), Unfinished),
            (Unfinished, (2, "v2", "", "running"), Succeeded),
            (Unfinished, (2, "v2", "paused", "running"), Failed),
            (Detached, (3, "v1", "rollback_completed", "running"), Failed),
            // The client timed out, or saw a crash loop.
            (Failed, (2, "v2", "completed", "running"), Succeeded),
            (Failed, (2, "v2", "", "running"), Failed),
            (Succeeded, (9, "v9", "paused", "failed"), Succeeded),
        ] {
            let found = settle(reported, &expected, &cluster(index, image, update, task));
            assert_eq!(found, want, "{reported:?}, {image}, {update}, {task}");
        }
    }

    #[test]
    fn only_a_service_that_runs_at_rest_is_steady() {
        for (update, task, want) in [
            ("", "running", true),
            ("rollback_completed", "running", true),
            ("updating", "running", false),
            ("", "starting", false),
            ("", "failed", false),
        ] {
            let cluster = cluster(1, "v1", update, task);
            assert_eq!(
                is_steady(&cluster.services["web"], &cluster),
                want,
                "{update}, {task}"
            );
        }
    }
}

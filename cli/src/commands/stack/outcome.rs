//! Derives the outcome of a deployment that a client has driven from the state of its services, whether or not that client
//! saw the end. Pure.

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::ServiceState;
use shoal_release::slots::{Slots, is_done};
use shoal_release::{Intent, Status};

use super::cluster::Cluster;
use super::plan::{Action, Plan, diff};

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
    pub(super) name: String,
    /// The service's version index before the change; 0 for a new service.
    index: u64,
    /// A hash of its new version.
    version: String,
    is_rollback: bool,
    runs_once: bool,
    /// True if the services alone show no success. Only entries that versions before 0.7 have stored may lack that.
    needs_client: bool,
}

impl Expected {
    /// Returns the service once the change has been written, which increases its index.
    pub(super) fn written<'a>(&self, cluster: &'a Cluster) -> Option<&'a ServiceState> {
        cluster
            .states
            .get(&self.name)
            .filter(|service| service.index > self.index)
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
            needs_client: true,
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

    let intent = if expected.is_rollback {
        Intent::Rollback
    } else {
        Intent::Update
    };
    let has_ended = service.is_scheduled
        || service.spec.mode.is_job()
        || Slots::of(service, intent).all(is_done);
    match Status::of(service, intent) {
        Status::Failed(_) | Status::RollingBack(_) => State::Failed,
        Status::Starting | Status::Watched => State::Pending,
        Status::Running | Status::Converged if has_ended => State::Complete,
        Status::Running | Status::Converged if expected.runs_once => State::Pending,
        Status::Running => State::Running,
        Status::Converged => State::Complete,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    /// Returns a cluster whose service `web` has this index, image, update state and one task.
    fn cluster(index: u64, image: &str, update: &str, task: &str) -> Cluster {
        let template = json!({"ContainerSpec": {"Image": image}});
        let task = json!({"Slot": 1, "IsUpToDate": true, "Desired": "running", "State": task});
        let mut service =
            json!({"Index": index, "Spec": {"TaskTemplate": template}, "Tasks": [task]});
        if !update.is_empty() {
            service["Update"] = update.into();
        }

        Cluster {
            states: [("web".to_owned(), read_value(service).unwrap())].into(),
            ..Cluster::default()
        }
    }

    #[test]
    fn the_cluster_decides_what_a_client_has_not_seen() {
        use Outcome::{Detached, Failed, Succeeded, Unfinished};
        let new = &cluster(2, "v2", "", "running").states["web"].spec;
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
            assert_eq!(cluster.is_steady("web"), want, "{update}, {task}");
        }
    }
}

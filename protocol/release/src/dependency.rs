//! The conditions of a step: whether a dependency has started, is healthy, has completed or serves its new version.

use shoal_protocol::docker_api::{Blocker, ServiceState, TaskSummary};
use shoal_protocol::spec::ModeKind;
use shoal_protocol::{TaskState, Time};

use crate::deadline::{Deadline, Limits};
use crate::failure::Failure;
use crate::intent::Intent;
use crate::need::Need;
use crate::slots::{Slots, is_done, is_given_up, is_running};
use crate::status::{Status, of_failed_update, serves};

/// The state of a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    Met,
    Pending,
    Failed(Failure),
}

/// The wait for one condition. A condition that was met may be pending again, since it has to hold at the write.
#[derive(Debug, Clone, Default)]
pub(crate) struct Awaited {
    deadline: Deadline,
    failure: Option<Failure>,
    /// The time since which the service has met the condition.
    pub(crate) met_since: Option<Time>,
}

impl Awaited {
    /// Returns the state of the condition. A failure is final.
    pub(crate) fn check(
        &mut self,
        need: Need,
        service: &ServiceState,
        intent: Intent,
        limits: &mut Limits,
        now: Time,
    ) -> Condition {
        if self.failure.is_none() {
            self.failure = match condition(need, service, intent) {
                Condition::Met => {
                    self.deadline = Deadline::default();
                    self.met_since.get_or_insert(now);
                    return Condition::Met;
                }
                Condition::Pending => self.deadline.check(service, limits, now),
                Condition::Failed(failure) => {
                    self.deadline.lost_migration(service).or(Some(failure))
                }
            };
        }

        self.met_since = None;
        self.failure
            .clone()
            .map_or(Condition::Pending, Condition::Failed)
    }
}

fn condition(need: Need, service: &ServiceState, intent: Intent) -> Condition {
    if service.is_scheduled {
        return Condition::Met; // a deployment starts no run
    }
    if need == Need::Completed && service.spec.mode.is_job() {
        return match Status::of(service, intent) {
            Status::Converged => Condition::Met,
            Status::Failed(failure) => Condition::Failed(failure),
            Status::Starting | Status::Watched | Status::Running | Status::RollingBack(_) => {
                Condition::Pending
            }
        };
    }
    match of_failed_update(service, intent) {
        Some(Status::Failed(failure)) if intent == Intent::Update => {
            return Condition::Failed(failure);
        }
        Some(Status::RollingBack(message)) => {
            return Condition::Failed(Failure::RolledBack(message));
        }
        Some(_) | None => {}
    }

    let slots = Slots::of(service, Intent::Update);
    let wanted = match service.spec.mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::ReplicatedJob {
            completions,
            concurrent,
        } => completions.min(concurrent),
        // The number is 0 until the nodes are known.
        ModeKind::Global | ModeKind::GlobalJob => slots.total.max(1),
    };
    let is_met = match need {
        Need::Started => slots.count(has_started) >= wanted,
        Need::Healthy => slots.count(is_running) >= wanted,
        Need::Completed => slots.count(|task| task.state == TaskState::Complete) >= wanted,
        Need::NewVersion | Need::Ready => serves(service),
    };
    if is_met {
        return Condition::Met;
    }

    // The condition can only fail once the cluster has given up on all tasks. Until then, a restart may still meet it.
    if slots.tasks.is_empty() || slots.count(TaskSummary::is_wanted) > 0 {
        return Condition::Pending;
    }
    match slots.tasks.values().find(|task| is_given_up(task)) {
        Some(task) => Condition::Failed(Failure::NotRestarted(task.remark.clone())),
        None if need == Need::Healthy && slots.count(is_done) > 0 => {
            Condition::Failed(Failure::Exited)
        }
        None => Condition::Pending,
    }
}

/// A task that has already exited has started too.
fn has_started(task: &TaskSummary) -> bool {
    (TaskState::Starting..=TaskState::Failed).contains(&task.state)
        && task.blocker != Some(Blocker::StaleReport)
}

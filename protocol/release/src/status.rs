//! What one observation shows about a changed service. This is the only place that says whether a service works.

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::spec::ModeKind;
use shoal_protocol::value::UpdateState;

use crate::failure::Failure;
use crate::intent::Intent;
use crate::slots::{Slots, is_done, is_given_up, is_running};

/// The state of a changed service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// Tasks are being replaced or started, or their reports are out of date.
    Starting,
    /// All new tasks serve, and the cluster's guard is watching them.
    Watched,
    /// All tasks run, but no update has monitored them.
    Running,
    /// Its update or its work is complete.
    Converged,
    /// Its update has failed with this message, and the cluster is rolling it back.
    RollingBack(String),
    /// It has failed.
    Failed(Failure),
}

impl Status {
    /// Returns the state of a service whose change has been written.
    pub fn of(service: &ServiceState, intent: Intent) -> Self {
        if service.is_scheduled {
            return Self::Converged; // a change starts no run
        }

        let slots = Slots::of(service, intent);
        if service.spec.mode.is_job() {
            return of_job(service, &slots);
        }
        if let Some(status) = of_failed_update(service, intent) {
            return status;
        }

        if matches!(
            service.update,
            Some(UpdateState::Updating | UpdateState::RollbackStarted)
        ) {
            let is_watched = service.is_guarded && slots.all(|task| task.is_serving);
            return if is_watched {
                Self::Watched
            } else {
                Self::Starting
            };
        }

        // With fewer replicas than slots, a slot that failed may be about to be removed.
        let has_surplus = slots.tasks.len() as u64 > slots.total;
        if !has_surplus && let Some(task) = slots.tasks.values().find(|task| is_given_up(task)) {
            return Self::Failed(Failure::NotRestarted(task.remark.clone()));
        }

        let ready = slots.count(|task| is_running(task) || is_done(task));
        match service.update {
            _ if ready != slots.total => Self::Starting,
            Some(_) if slots.total > 0 => Self::Converged,
            Some(_) | None => Self::Running,
        }
    }
}

/// Returns the state of a service whose update has failed, even though its old tasks may be healthy.
pub(crate) fn of_failed_update(service: &ServiceState, intent: Intent) -> Option<Status> {
    let message = service.message.clone();
    match (service.update?, intent) {
        (_, Intent::WhilePaused) | (UpdateState::Updating | UpdateState::Completed, _) => None,
        (UpdateState::Paused, _) => Some(Status::Failed(Failure::UpdatePaused(message))),
        (UpdateState::RollbackPaused, _) => Some(Status::Failed(Failure::RollbackPaused(message))),
        (UpdateState::RollbackStarted, Intent::Update) => Some(Status::RollingBack(message)),
        (UpdateState::RollbackCompleted, Intent::Update) => {
            Some(Status::Failed(Failure::after_rollback(&message)))
        }
        (
            UpdateState::RollbackStarted | UpdateState::RollbackCompleted,
            Intent::Rollback | Intent::Unchanged,
        ) => None,
    }
}

fn of_job(service: &ServiceState, slots: &Slots<'_>) -> Status {
    // The total of a global job is 0 until its nodes are known.
    if slots.total == 0 && service.spec.mode.kind() == ModeKind::GlobalJob {
        return Status::Starting;
    }

    let completed = slots.count(|task| task.state == TaskState::Complete);
    let failed = slots.count(is_given_up);
    if completed >= slots.total {
        return Status::Converged;
    }
    match slots.tasks.values().find(|task| is_given_up(task)) {
        Some(task) if completed + failed >= slots.total => Status::Failed(Failure::Job {
            failed,
            total: slots.total,
            error: task.remark.clone(),
        }),
        Some(_) | None => Status::Starting,
    }
}

/// Returns true if a service need not be monitored: no update is in progress, all its tasks run, and no task of its
/// current version has crashed.
pub fn is_steady(service: &ServiceState) -> bool {
    let mut tasks = service.tasks.iter();
    let has_crashed = tasks.any(|task| task.is_up_to_date && task.state == TaskState::Failed);
    let status = Status::of(service, Intent::Unchanged);
    !has_crashed && matches!(status, Status::Running | Status::Converged)
}

/// Returns true if all traffic of a service goes to its current version.
pub(crate) fn serves(service: &ServiceState) -> bool {
    let slots = Slots::of(service, Intent::Update);
    slots.all(|task| task.is_serving && is_running(task) || is_done(task))
}

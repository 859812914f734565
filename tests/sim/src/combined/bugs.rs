//! Bugs to plant, for tests that check whether the oracles notice. Each takes a fact away from the real
//! code, which then acts as it would with the bug. No oracle knows of them.

use clap::ValueEnum;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Blocker, ServiceStates};
use shoal_protocol::labels::table::MIGRATION;
use shoal_protocol::spec::guard;
use shoal_release::{Plan, Purpose, RouteRules, StackState};

use super::stack::Service;

/// A bug of a release, or of the care for volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    /// A rollback checks only the routes of the services that it changes.
    RollbackSkipsOtherRoutes,
    /// Routes are not judged until the worker has been replaced too.
    VerdictWaitsForWorker,
    /// The cluster treats a migration like a server.
    MigrationIsMoved,
    /// The last report of a task counts as current, whatever has happened to its node.
    StaleReportIsTrusted,
    /// The old task of a site stops as soon as its successor runs.
    OldTaskStopsEarly,
    /// A successor does not judge the services that its predecessor has written.
    SuccessorJudgesOnlyItsOwn,
    /// A successor does not undo them.
    SuccessorUndoesOnlyItsOwn,
    /// A deployment with `--service` supersedes a release that has other services left to write.
    RemainingStepsAreDropped,
    /// A submission is accepted whichever version it was planned from.
    OutdatedPlanIsAccepted,
    /// The history does not have a command before its submission.
    BeginningIsNotStored,
    /// Nodes do not report their volumes, so the cluster does not know where data is.
    VolumesAreUnknown,
    /// A prune removes each volume that no container uses.
    PruneIgnoresServices,
    /// Nothing stops the writers of a volume whose lease has expired.
    WatchdogSleeps,
}

impl Bug {
    pub(super) fn distort_plan(self, plan: &mut Plan) {
        let front = plan.step(Service::Front.name());
        if self == Self::RollbackSkipsOtherRoutes
            && plan.purpose == Purpose::Rollback
            && front.is_none()
        {
            plan.routes = RouteRules::default();
        }

        for spec in plan.steps.iter_mut().map(|step| &mut step.spec) {
            if self == Self::MigrationIsMoved {
                spec.labels.remove(MIGRATION.name);
            }
            if self == Self::OldTaskStopsEarly && spec.name == Service::Front.name() {
                spec.labels
                    .insert(guard::UPDATE.to_owned(), guard::AUTO.to_owned());
            }
        }
    }

    pub(super) fn distort_record(self, record: &mut StackState) {
        let Some(running) = &mut record.running else {
            return;
        };
        match self {
            Self::SuccessorJudgesOnlyItsOwn => running.written.clear(),
            Self::SuccessorUndoesOnlyItsOwn => record.unproven.clear(),
            Self::RemainingStepsAreDropped => running.remaining.clear(),
            _ => {}
        }
    }

    pub(super) fn distort_states(self, states: &mut ServiceStates) {
        for service in &mut states.services {
            if self == Self::VerdictWaitsForWorker {
                service.is_worker = false;
                service.spec.task_template.container_spec.stop_grace_period = None;
            }
            for task in &mut service.tasks {
                if self == Self::StaleReportIsTrusted && task.blocker == Some(Blocker::StaleReport)
                {
                    task.blocker = None;
                    task.state = task.state.min(TaskState::Running);
                    task.is_serving = task.state == TaskState::Running;
                }
            }
        }
    }
}

//! Follows a changed service until it has converged, and afterwards for a crash.

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::guard::WATCH_DEFAULT;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{ServiceState, TaskSummary};
use shoal_protocol::value::UpdateState;
use shoal_protocol::{TaskState, Time};

use crate::failure::Failure;
use crate::intent::Intent;

use crate::slots::{Slots, is_running};
use crate::status::Status;

/// Default time for which all tasks have to run before the service counts as converged. Source: docker/cli,
/// `command/service/progress`.
const STABLE_DEFAULT: Duration = Duration::from_secs(5);

/// The verdict on a changed service so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Tasks are being replaced or started.
    Starting,
    /// All new tasks serve, and the cluster's guard is watching them.
    Watched,
    /// All tasks run, and have to keep running for this long. The time is not stored, as it changes all the time.
    Stabilizing(#[serde(skip)] Duration),
    /// It works.
    Converged,
    /// Its update has failed with this message, and the cluster is rolling it back.
    RollingBack(String),
    /// It has failed.
    Failed(Failure),
}

/// What earlier observations have shown of one changed service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Monitor {
    intent: Intent,
    /// True if a crash fails the service at once, even after its update has completed.
    fails_on_crash: bool,
    /// True if its predecessor kept running, so that an exit with 0 is a failure too.
    must_keep_running: bool,
    /// True if the service is new in a stack that has served.
    #[serde(default)]
    is_added: bool,
    /// True if the service is unchanged, but has crashed during the release. No update shows that it has recovered.
    #[serde(default)]
    is_disturbed: bool,
    verdict: Verdict,
    /// The time at which it last converged.
    #[serde(skip)]
    converged_at: Option<Time>,
    /// The time since which all tasks have been running.
    #[serde(skip)]
    running_since: Option<Time>,
    /// The tasks that had failed when the service converged. The cluster has judged those.
    tolerated: BTreeSet<String>,
}

impl Monitor {
    /// Returns the monitor of a change that has just been written.
    pub fn new(intent: Intent) -> Self {
        Self {
            intent,
            fails_on_crash: false,
            must_keep_running: false,
            is_added: false,
            is_disturbed: false,
            verdict: Verdict::Starting,
            converged_at: None,
            running_since: None,
            tolerated: BTreeSet::new(),
        }
    }

    /// Returns the monitor of a step with this spec, whose service is in this state before the write. Only a member of the release has
    /// a version to compare with.
    pub(crate) fn of_step(
        spec: &ServiceSpec,
        intent: Intent,
        service: Option<&ServiceState>,
        is_member: bool,
    ) -> Self {
        let mut monitor = Self::new(intent);
        monitor.is_added = is_member
            && service.is_none()
            && !spec.mode.is_job()
            && spec.chosen_monitor().is_none();

        let Some(service) = service.filter(|_| is_member && !spec.mode.is_job()) else {
            return monitor;
        };

        // The user may have said which failures count.
        let has_own_limits =
            spec.chosen_monitor().is_some() || !spec.update_policy().is_exceeded_by(1, usize::MAX);
        monitor.fails_on_crash = intent == Intent::Update && !has_own_limits;

        let has_completed = service
            .tasks
            .iter()
            .any(|task| task.state == TaskState::Complete);
        let has_kept_running = service.tasks.iter().any(is_running) && !has_completed;
        monitor.must_keep_running =
            has_kept_running && spec.checks_readiness() && spec.may_complete();
        monitor
    }

    /// Returns the monitor of a service that is unchanged and works.
    pub(crate) fn of_steady() -> Self {
        Self {
            verdict: Verdict::Converged,
            ..Self::new(Intent::Unchanged)
        }
    }

    /// Returns the monitor of a service that is unchanged, and has crashed.
    pub(crate) fn of_disturbed() -> Self {
        Self {
            is_disturbed: true,
            ..Self::new(Intent::Unchanged)
        }
    }

    /// Returns true while the new version of a worker is watched for a crash. No guard does that for a worker.
    pub(crate) fn is_watching(&self, service: &ServiceState, now: Time) -> bool {
        // Its update has monitored it for the first part of the watch.
        let rest = WATCH_DEFAULT.saturating_sub(STABLE_DEFAULT);
        let keeps_working = service.is_worker && service.tasks.iter().any(is_running);
        (self.fails_on_crash || self.is_added)
            && keeps_working
            && self.converged_at.is_some_and(|since| now < since + rest)
    }

    /// Returns the change that is followed.
    pub fn intent(&self) -> Intent {
        self.intent
    }

    /// Returns the verdict after the last observation.
    pub fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    /// Updates the verdict. A failure is final.
    pub fn observe(&mut self, service: &ServiceState, now: Time) -> &Verdict {
        let status = Status::of(service, self.intent);
        let verdict = match (&self.verdict, status) {
            (Verdict::Failed(_), _) => return &self.verdict,
            // A failure of the rollback must not hide that of the update.
            (Verdict::RollingBack(first), Status::Failed(Failure::RollbackPaused(second))) => {
                Verdict::Failed(Failure::RollbackPaused(format!("{first}; then {second}")))
            }
            (_, Status::Failed(failure)) => Verdict::Failed(failure),
            (_, Status::RollingBack(message)) => Verdict::RollingBack(message),
            _ if self.must_keep_running && self.has_exited(service) => {
                Verdict::Failed(Failure::Exited)
            }
            (Verdict::Converged, _) => self.after_convergence(service),
            (_, Status::Starting) => Verdict::Starting,
            (_, Status::Watched) => Verdict::Watched,
            (_, Status::Running) => self.stabilize(service, now),
            (_, Status::Converged) if self.is_disturbed => self.stabilize(service, now),
            (_, Status::Converged) => Verdict::Converged,
        };

        if verdict == Verdict::Starting {
            self.running_since = None;
        }
        if verdict == Verdict::Converged && self.verdict != Verdict::Converged {
            self.tolerated = failed_tasks(service).map(|task| task.id.clone()).collect();
        }
        self.converged_at =
            (verdict == Verdict::Converged).then(|| self.converged_at.unwrap_or(now));
        self.verdict = verdict;
        &self.verdict
    }

    /// Ends the wait for the service, unless it has already failed in another way.
    pub(crate) fn fail(&mut self, failure: Failure) {
        if !matches!(self.verdict, Verdict::Failed(_)) {
            self.verdict = Verdict::Failed(failure);
        }
    }

    /// Returns true if a task has exited with 0, and the cluster has not judged that as part of an update.
    fn has_exited(&self, service: &ServiceState) -> bool {
        let slots = Slots::of(service, self.intent);
        service.update != Some(UpdateState::Updating)
            && slots.count(|task| task.state == TaskState::Complete) > 0
    }

    /// Judges a service that has converged. Only its own crash counts, and not what happens to its nodes.
    fn after_convergence(&self, service: &ServiceState) -> Verdict {
        match failed_tasks(service).find(|task| !self.tolerated.contains(&task.id)) {
            Some(task) if self.fails_on_crash => {
                Verdict::Failed(Failure::Crashed(task.remark.clone()))
            }
            Some(_) if self.intent == Intent::Update || self.is_disturbed => Verdict::Starting,
            Some(_) | None => Verdict::Converged,
        }
    }

    /// Counts down the time for which all tasks have to keep running.
    fn stabilize(&mut self, service: &ServiceState, now: Time) -> Verdict {
        let since = *self.running_since.get_or_insert(now);
        match (since + stable_period(service)).since(now) {
            Duration::ZERO => Verdict::Converged,
            remaining => Verdict::Stabilizing(remaining),
        }
    }
}

/// Returns the time for which all tasks of a service have to keep running if no update has monitored them.
pub fn stable_period(service: &ServiceState) -> Duration {
    let config = match service.update {
        Some(UpdateState::RollbackCompleted) => &service.spec.rollback_config,
        Some(_) | None => &service.spec.update_config,
    };
    match config {
        Some(config) if config.monitor > 0 => Duration::from_nanos(config.monitor),
        Some(_) | None => STABLE_DEFAULT,
    }
}

/// Returns true if a task of the current version has failed.
pub(crate) fn has_crashed(service: &ServiceState) -> bool {
    failed_tasks(service).next().is_some()
}

/// Returns the tasks of the current version that have failed.
fn failed_tasks(service: &ServiceState) -> impl Iterator<Item = &TaskSummary> {
    let tasks = service.tasks.iter();
    tasks.filter(|task| task.is_up_to_date && task.has_crashed())
}

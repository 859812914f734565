//! Ends the wait for a service: at the user's timeout, once waiting cannot help, or when nothing has happened for long.
//!
//! Stacks written for Swarm let an application crash until its database is up. So the short limits only begin once no
//! other service of the release is starting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::docker_api::{Blocker, ServiceState, TaskSummary};
use shoal_protocol::spec::{RestartCondition, STOP_GRACE_NANOS_DEFAULT, ServiceSpec};
use shoal_protocol::{TaskState, Time};

use crate::failure::Failure;
use crate::intent::Intent;
use crate::slots::{SlotKey, Slots, is_done, is_running};

/// Number of tasks that have to exit in one slot before it counts as a crash loop.
const ATTEMPTS_MIN: usize = 3;
/// Time for which tasks may fail, or fit on no node.
const GRACE: Duration = Duration::from_secs(10);
/// The same for a crash while other services are new: without a health check, they count as running before they serve.
const GRACE_WITH_OTHERS: Duration = Duration::from_secs(45);
/// The same for a task whose node or data is away, as during a reboot, or that is late to listen on its port.
pub(crate) const GRACE_FOR_NODE: Duration = Duration::from_secs(120);
/// Time within which another task has to get ready, beyond the periods that the service's own settings allow.
const PROGRESS_MAX: Duration = Duration::from_mins(30);
/// The same for a job and for the pull of an image, whose duration shoal cannot know.
const WORK_MAX: Duration = Duration::from_hours(12);

/// What all waits of one release share.
#[derive(Debug, Clone)]
pub(crate) struct Limits {
    began: Time,
    /// The time that earlier executors have spent on the release.
    spent: Duration,
    timeout: Option<Duration>,
    crash_grace: Duration,
    /// The last time at which a task that others may need was starting, in a slot without failures.
    last_activity: Time,
}

impl Limits {
    /// Returns the limits of a release that changes this many services, and has `spent` some time already.
    pub(crate) fn new(
        timeout: Option<Duration>,
        services: usize,
        spent: Duration,
        now: Time,
    ) -> Self {
        Self {
            began: now,
            spent,
            timeout,
            crash_grace: if services > 1 {
                GRACE_WITH_OTHERS
            } else {
                GRACE
            },
            last_activity: now,
        }
    }

    /// Returns true if the work of others, such as an earlier migration, has been waited for long enough.
    pub(crate) fn is_work_overdue(&self, now: Time) -> bool {
        self.elapsed(now) >= self.timeout.unwrap_or(WORK_MAX)
    }

    /// Returns the time that counts against the user's timeout.
    pub(crate) fn elapsed(&self, now: Time) -> Duration {
        self.spent + now.since(self.began)
    }
}

/// One wait for one service.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline {
    /// The IDs of the tasks that have exited; `None` before the first observation, whose exited tasks do not count.
    ended: Option<BTreeSet<String>>,
    /// The number of failed attempts by slot.
    attempts: BTreeMap<SlotKey, usize>,
    /// What keeps a task from running, and since when.
    blocked: Option<(Blocker, Time)>,
    failing_since: Option<Time>,
    /// The largest number of ready tasks so far, and the time at which it was reached.
    progress: Option<(u64, Time)>,
    /// The tasks of a migration that have been seen to lose their node.
    lost: BTreeSet<String>,
}

impl Deadline {
    /// Returns the reason to stop waiting for a service, if there is one.
    pub(crate) fn check(
        &mut self,
        service: &ServiceState,
        limits: &mut Limits,
        now: Time,
    ) -> Option<Failure> {
        let slots = Slots::of(service, Intent::Update);
        if let Some(timeout) = limits.timeout
            && limits.elapsed(now) >= timeout
        {
            let task = late_task(service, &slots);
            return Some(Failure::TimedOut { timeout, task });
        }

        let looping = self.count_attempts(service, now);
        let is_starting = slots.tasks.iter().any(|(slot, task)| {
            is_active(service, task, limits) && !self.attempts.contains_key(slot)
        });
        if is_starting && !service.is_worker {
            limits.last_activity = now;
        }

        let blocked = self.check_blocker(service, limits, now);
        // With a timeout, the user has said how slow a service may be.
        let stalled = self
            .check_progress(service, now)
            .filter(|_| limits.timeout.is_none());
        let looping = looping.and_then(|task| self.check_loop(task, limits, now));
        looping.or(blocked).or(stalled)
    }

    /// Returns the failure of a migration that has ended after the loss of its node. Its own error is then beside the
    /// point.
    pub(crate) fn lost_migration(&self, service: &ServiceState) -> Option<Failure> {
        let slots = Slots::of(service, Intent::Update);
        let is_lost = slots.count(|task| self.lost.contains(&task.id)) > 0;
        is_lost.then_some(Failure::OutcomeUnknown)
    }

    /// Counts the tasks that have exited since the last observation. Returns one of them whose slot is in a crash loop
    /// that its restart policy does not limit.
    fn count_attempts<'a>(
        &mut self,
        service: &'a ServiceState,
        now: Time,
    ) -> Option<&'a TaskSummary> {
        let ended = service
            .tasks
            .iter()
            .filter(|task| task.is_up_to_date && is_failed_attempt(&service.spec, task));
        let before = self
            .ended
            .replace(ended.clone().map(|task| task.id.clone()).collect())?;

        let mut looping = None;
        for task in ended.filter(|task| !before.contains(&task.id)) {
            self.failing_since.get_or_insert(now);
            let attempts = self.attempts.entry(SlotKey::of(task)).or_default();
            *attempts += 1;

            let is_endless = service.spec.task_template.restart_policy.max_attempts == 0
                || task.state == TaskState::Rejected;
            if *attempts >= ATTEMPTS_MIN && is_endless {
                looping = Some(task);
            }
        }
        looping
    }

    fn check_loop(&self, task: &TaskSummary, limits: &Limits, now: Time) -> Option<Failure> {
        let (grace, failure) = match task.state {
            TaskState::Rejected => (GRACE, Failure::Rejected(task.remark.clone())),
            TaskState::Complete => (limits.crash_grace, Failure::ExitLoop),
            _ => (limits.crash_grace, Failure::CrashLoop(task.remark.clone())),
        };
        let since = self.failing_since?.max(limits.last_activity);
        (now >= since + grace).then_some(failure)
    }

    /// An old task counts too: while its node is waited for, its slot gets no new one.
    fn check_blocker(
        &mut self,
        service: &ServiceState,
        limits: &Limits,
        now: Time,
    ) -> Option<Failure> {
        let wanted = service.tasks.iter().filter(|task| task.is_wanted());
        if service.spec.is_migration() {
            for task in wanted.clone() {
                if task.blocker == Some(Blocker::StaleReport) {
                    self.lost.insert(task.id.clone());
                } else if task.state == TaskState::Running {
                    self.lost.remove(&task.id);
                }
            }
        }

        let blocked = wanted
            .filter_map(|task| Some((task.blocker?, limit_of(service, task, limits)?)))
            .min_by_key(|(_, (grace, _))| *grace);
        let Some((blocker, (grace, failure))) = blocked else {
            self.blocked = None;
            return None;
        };

        let since = match self.blocked {
            Some((known, since)) if known == blocker => since,
            Some(_) | None => now,
        };
        self.blocked = Some((blocker, since));
        (now >= since.max(limits.last_activity) + grace).then_some(failure)
    }

    /// Returns a failure if no further task of a service has got ready for too long.
    pub(crate) fn check_progress(&mut self, service: &ServiceState, now: Time) -> Option<Failure> {
        let slots = &Slots::of(service, Intent::Update);
        let ready = slots.count(|task| is_running(task) || is_done(task));
        let (_, since) = match self.progress {
            Some((most, since)) if most >= ready => (most, since),
            Some(_) | None => *self.progress.insert((ready, now)),
        };

        let is_pulling = slots.count(|task| task.blocker == Some(Blocker::Pull)) > 0;
        let limit = if service.spec.mode.is_job() || is_pulling {
            WORK_MAX
        } else {
            PROGRESS_MAX.saturating_add(own_periods(&service.spec))
        };
        (now >= since + limit).then(|| Failure::NoProgress {
            limit,
            task: late_task(service, slots),
        })
    }
}

/// Returns how long a task may be blocked, and the failure after that; `None` if its blocker has no limit of its own.
fn limit_of(
    service: &ServiceState,
    task: &TaskSummary,
    limits: &Limits,
) -> Option<(Duration, Failure)> {
    let remark = task.remark.clone();
    match task.blocker? {
        Blocker::StaleReport if service.spec.is_migration() && task.is_up_to_date => {
            Some((GRACE_FOR_NODE, Failure::OutcomeUnknown))
        }
        // The slot of a global service goes with its node.
        Blocker::StaleReport if task.slot.is_none() && !service.spec.mode.is_job() => None,
        Blocker::StaleReport => Some((GRACE_FOR_NODE, Failure::NodeLost)),
        _ if !task.is_up_to_date => None,
        Blocker::NoSuitableNode => Some((GRACE, Failure::Unplaced(remark))),
        Blocker::Data => Some((GRACE_FOR_NODE, Failure::Unplaced(remark))),
        Blocker::NotListening if service.is_guarded || limits.timeout.is_some() => None,
        Blocker::NotListening => {
            let grace = GRACE_FOR_NODE.max(service.spec.start_timeout(Duration::ZERO));
            Some((grace, Failure::NotListening(remark)))
        }
        Blocker::Pull => None,
    }
}

/// Returns the sum of the periods for which a service's own settings let an update pause.
fn own_periods(spec: &ServiceSpec) -> Duration {
    let container = &spec.task_template.container_spec;
    let (update, rollback) = (spec.update_policy(), spec.rollback_policy());
    let nanos = [
        container
            .stop_grace_period
            .unwrap_or(STOP_GRACE_NANOS_DEFAULT),
        container
            .healthcheck
            .as_ref()
            .map_or(0, |check| check.start_period.saturating_add(check.interval)),
        update.delay.max(rollback.delay),
        update.monitor.max(rollback.monitor),
    ];

    // A task has its start timeout to listen, and then again to respond.
    let start = spec.start_timeout(Duration::ZERO).saturating_mul(2);
    nanos
        .into_iter()
        .map(Duration::from_nanos)
        .fold(start, Duration::saturating_add)
}

/// Returns the state of a task that is not ready, with the most likely cause.
fn late_task(service: &ServiceState, slots: &Slots<'_>) -> Option<(TaskState, String)> {
    let mut tasks = slots.tasks.values();
    let late = tasks.find(|task| !matches!(task.state, TaskState::Running | TaskState::Complete));
    let task = *late.or(slots.tasks.values().next())?;

    let others = service.tasks.iter().filter(|task| task.is_up_to_date);
    let explained = [task]
        .into_iter()
        .chain(others)
        .find(|task| !task.remark.is_empty());
    Some((
        task.state,
        explained
            .map(|task| task.remark.clone())
            .unwrap_or_default(),
    ))
}

/// Returns true if a task is on its way to running, or is doing work that ends.
fn is_active(service: &ServiceState, task: &TaskSummary, limits: &Limits) -> bool {
    let ends = service.spec.mode.is_job() || service.spec.is_migration();
    let is_under_way = task.state < TaskState::Running || ends && task.state == TaskState::Running;
    is_under_way && limit_of(service, task, limits).is_none()
}

/// Returns true if a task has failed, or has exited with 0 although it should keep running.
fn is_failed_attempt(spec: &ServiceSpec, task: &TaskSummary) -> bool {
    match task.state {
        TaskState::Complete => {
            !spec.mode.is_job()
                && spec.task_template.restart_policy.condition == RestartCondition::Any
        }
        state => state == TaskState::Rejected || task.has_crashed(),
    }
}

//! Decides when to stop waiting for the services of a stack: at the user's timeout, or once waiting cannot help.
//!
//! Stacks written for Swarm let an application crash until its database is up. The watchdog therefore gives up on a
//! service only when no other service of the deployment has been starting for a while.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Service, Task, TaskBlocker};
use shoal_protocol::spec::RestartCondition;
use shoal_protocol::value::UpdateState;

use super::{newest_by_slot, remark, slot_key};

/// Number of tasks that have to exit in one slot before it counts as a crash loop.
const ATTEMPTS_MIN: usize = 3;
/// Time for which tasks may fail, or fit on no node.
const GRACE: Duration = Duration::from_secs(10);
/// The same for a crash while other services are new: without a health check, they count as running before they serve.
const GRACE_WITH_OTHERS: Duration = Duration::from_secs(45);
/// The same for a task that waits for its data, whose node may be rebooting, or that is late to listen on its port.
const GRACE_FOR_DATA: Duration = Duration::from_secs(120);

/// The limits that all waits of one deployment share.
pub(crate) struct Watchdog {
    started: Instant,
    timeout: Option<Duration>,
    crash_grace: Duration,
    /// The last time at which a task was making progress in a slot without failures.
    last_activity: Cell<Instant>,
}

/// What the watchdog has seen of one service.
#[derive(Default)]
pub(crate) struct Observations {
    /// True while the cluster enforces a start timeout.
    has_own_limit: bool,
    /// The IDs of the tasks that have exited; `None` before the first poll, whose exited tasks do not count.
    ended: Option<BTreeSet<String>>,
    /// The number of failed attempts by slot.
    attempts: BTreeMap<String, usize>,
    stalled_since: Option<Instant>,
}

impl Watchdog {
    /// Starts the timeout of a deployment that writes this many services.
    pub(crate) fn new(timeout: Option<Duration>, services: usize) -> Self {
        let started = Instant::now();
        let crash_grace = if services > 1 {
            GRACE_WITH_OTHERS
        } else {
            GRACE
        };
        Self {
            started,
            timeout,
            crash_grace,
            last_activity: Cell::new(started),
        }
    }

    pub(crate) fn has_timeout(&self) -> bool {
        self.timeout.is_some()
    }

    /// Returns the reason to stop if the timeout has expired.
    pub(crate) fn expired(&self, now: Instant) -> Option<String> {
        let timeout = self
            .timeout
            .filter(|timeout| now.duration_since(self.started) >= *timeout)?;
        Some(format!("timed out after {timeout:?}"))
    }

    /// Returns the reason to stop waiting for a service with these up-to-date tasks.
    pub(crate) fn check(
        &self,
        seen: &mut Observations,
        tasks: &[Task],
        now: Instant,
    ) -> Option<String> {
        let newest = newest_by_slot(tasks.iter());
        if let Some(reason) = self.expired(now) {
            return Some(explain_timeout(reason, &newest, tasks));
        }

        // With a timeout, the user has said how slow a start may be.
        let allows_slow_start = self.has_timeout() || seen.has_own_limit;
        let looping = seen.count_attempts(tasks);
        let is_progressing = newest.iter().any(|(slot, task)| {
            is_active(task, allows_slow_start) && !seen.attempts.contains_key(slot)
        });
        if is_progressing {
            self.last_activity.set(now);
        }

        let blocked = newest
            .into_values()
            .find(|task| is_blocked(task, allows_slow_start));
        if blocked.is_none() && seen.attempts.is_empty() {
            seen.stalled_since = None;
            return None;
        }

        let stalled_since = *seen.stalled_since.get_or_insert(now);
        let stalled = now.duration_since(self.last_activity.get().max(stalled_since));
        let (grace, reason) = self.diagnose(looping.or(blocked)?);
        (stalled >= grace).then_some(reason)
    }

    /// Returns the grace period for a task that is blocked or in a crash loop, and the reason to report after it.
    fn diagnose(&self, task: &Task) -> (Duration, String) {
        let error = &task.status.err;
        match task.status.state {
            TaskState::Rejected => (GRACE, format!("its tasks keep being rejected: {error}")),
            TaskState::Failed => (self.crash_grace, format!("its tasks keep failing: {error}")),
            TaskState::Complete => (
                self.crash_grace,
                "its tasks keep exiting with status 0; if it should run only once, set 'restart: \"no\"'".to_owned(),
            ),
            TaskState::Starting => (GRACE_FOR_DATA, format!("a task {error} (--timeout waits longer)")),
            _ if TaskBlocker::parse(error) == Some(TaskBlocker::NoSuitableNode) => (GRACE, error.clone()),
            _ => (GRACE_FOR_DATA, error.clone()),
        }
    }
}

/// Adds the state of a late task, and a likely cause, to the `reason` of a timeout.
fn explain_timeout(reason: String, newest: &BTreeMap<String, &Task>, tasks: &[Task]) -> String {
    let late = newest
        .values()
        .find(|task| !matches!(task.status.state, TaskState::Running | TaskState::Complete));
    let Some(task) = late.or(newest.values().next()) else {
        return reason;
    };

    let cause = [*task]
        .into_iter()
        .chain(tasks)
        .map(remark)
        .find(|text| !text.is_empty());
    let cause = cause.map(|text| format!(": {text}")).unwrap_or_default();
    format!(
        "{reason}, with a task in state {}{cause}",
        task.status.state.name()
    )
}

/// Returns true if a task is pending with an error, or has started but does not listen in time.
fn is_blocked(task: &Task, allows_slow_start: bool) -> bool {
    match task.status.state {
        TaskState::Starting => {
            !allows_slow_start
                && TaskBlocker::parse(&task.status.err) == Some(TaskBlocker::NotListening)
        }
        state => state == TaskState::Pending && !task.status.err.is_empty(),
    }
}

/// Returns true if a task is on its way to running, or is a running task of a job.
fn is_active(task: &Task, allows_slow_start: bool) -> bool {
    match task.status.state {
        TaskState::Running => task.job_iteration.is_some(),
        state => state < TaskState::Running && !is_blocked(task, allows_slow_start),
    }
}

/// Returns true if a task has failed, or has exited with 0 although it should keep running.
fn is_failed_attempt(task: &Task) -> bool {
    match task.status.state {
        TaskState::Complete => {
            task.job_iteration.is_none()
                && task.spec.restart_policy.condition == RestartCondition::Any
        }
        state => matches!(state, TaskState::Failed | TaskState::Rejected),
    }
}

impl Observations {
    /// Notes whether the guard of a service's update limits the start of its tasks.
    pub(crate) fn note_limit(&mut self, service: &Service) {
        self.has_own_limit =
            service.spec.guard().is_some() && service.update_state() == Some(UpdateState::Updating);
    }

    /// Counts the tasks that have exited since the last poll. Returns one of them whose slot is in a crash loop that
    /// its restart policy does not limit.
    fn count_attempts<'a>(&mut self, tasks: &'a [Task]) -> Option<&'a Task> {
        let ended = tasks.iter().filter(|task| is_failed_attempt(task));
        let ended_ids = ended.clone().map(|task| task.id.clone()).collect();
        let before = self.ended.replace(ended_ids)?;

        let mut looping = None;
        for task in ended.filter(|task| !before.contains(&task.id)) {
            let attempts = self.attempts.entry(slot_key(task)).or_default();
            *attempts += 1;

            let is_endless = task.spec.restart_policy.max_attempts == 0
                || task.status.state == TaskState::Rejected;
            if *attempts >= ATTEMPTS_MIN && is_endless {
                looping = Some(task);
            }
        }
        looping
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    fn task(id: u64, state: &str, error: &str) -> Task {
        read_value(
            json!({"ID": id.to_string(), "Slot": 1, "Status": {"State": state, "Err": error}}),
        )
        .unwrap()
    }

    #[test]
    fn a_wait_ends_once_it_cannot_succeed() {
        // A new task is in the state every 5 s. Another service starts for `busy` seconds.
        for (name, state, error, services, busy, timeout, want) in [
            ("a crash loop", "failed", "exit 1", 1, 0, None, Some(15)),
            (
                "a crash loop beside a new service",
                "failed",
                "exit 1",
                2,
                0,
                None,
                Some(50),
            ),
            (
                "a crash loop while the database is pulled",
                "failed",
                "exit 1",
                2,
                100,
                None,
                Some(145),
            ),
            ("a program that ends", "complete", "", 1, 0, None, Some(15)),
            (
                "a missing image",
                "rejected",
                "no such image",
                2,
                0,
                None,
                Some(15),
            ),
            (
                "no node fits",
                "pending",
                "no suitable node (…)",
                1,
                0,
                None,
                Some(10),
            ),
            (
                "the data's node is down",
                "pending",
                "waiting for node n2",
                1,
                0,
                None,
                Some(120),
            ),
            ("a slow pull", "preparing", "", 1, 0, None, None),
            (
                "a slow pull with a timeout",
                "preparing",
                "",
                1,
                0,
                Some(30),
                Some(30),
            ),
        ] {
            let watchdog = Watchdog::new(timeout.map(Duration::from_secs), services);
            let mut seen = Observations::default();
            let ended = (0..600).find(|second| {
                let now = watchdog.started + Duration::from_secs(*second);
                if *second <= busy {
                    watchdog.check(
                        &mut Observations::default(),
                        &[task(0, "preparing", "")],
                        now,
                    );
                }
                watchdog
                    .check(&mut seen, &[task(second / 5, state, error)], now)
                    .is_some()
            });
            assert_eq!(ended, want, "{name}");
        }
    }
}

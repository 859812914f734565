//! Guarded updates: finds out whether a canary has proved itself or has failed.
//!
//! A task passes with the verdict of an ingress node, and has proved itself once it has then outlasted the watch. Ingress
//! nodes judge the responses; only the timeouts are decided here.

use std::time::Duration;

use shoal_protocol::docker_api::{TaskBlocker, UpdateMessage};
use shoal_protocol::spec::guard::{Guard, START_TIMEOUT};
use shoal_protocol::value::{Slot, SlotTask, UpdateState, Verdict};
use shoal_protocol::{TaskState, Time};

use super::Reconciler;
use super::strategy::extra_tasks;
use crate::status::findings::one_line;

/// Time after which an extended watch is considered again. The steps of a release do not mark its services as stale.
const EXTENSION: Duration = Duration::from_secs(1);

impl Reconciler<'_, '_> {
    /// Returns the guard and the state of an update that is in progress, or has failed and awaits its rollback.
    pub(super) fn guarded_update(&self) -> Option<(Guard, UpdateState)> {
        let progress = self.progress.as_ref()?;
        let is_undecided = matches!(
            progress.state,
            UpdateState::Updating | UpdateState::RollbackStarted
        );
        // A rollback is not guarded, as there is nothing further to go back to.
        let is_current = progress.index == self.desired.update
            && !self.desired.rolled_back
            && !self.desired.skips_checks;
        (is_undecided && is_current).then_some((self.guard?, progress.state))
    }

    fn verdict(&self, task: &SlotTask) -> Option<&Verdict> {
        self.input.verdicts?.get(&task.id)
    }

    /// Records when a new task has started and passed.
    pub(super) fn observe_canary(&mut self, task: &SlotTask, state: TaskState) {
        if self.guarded_update().is_none() || !self.desired.is_updated(task) {
            return;
        }

        let now = self.input.now.time;
        if state == TaskState::Starting {
            self.observations.starting.entry(task.id).or_insert(now);
        }
        if state != TaskState::Running {
            return;
        }

        let has_passed = match self.verdict(task) {
            Some(verdict) => *verdict == Verdict::Passed,
            // If the service's responses are not judged at all, a task passes by running.
            None => self.input.verdicts.is_none() || self.is_overlooked(task),
        };
        if has_passed {
            self.observations.passed.entry(task.id).or_insert(now);
        }
    }

    /// Returns whether a task has timed out waiting for a verdict, although others of its version have passed. That
    /// happens in a service with more tasks than an ingress node reports on.
    fn is_overlooked(&self, task: &SlotTask) -> bool {
        let timeout = self.desired.spec.start_timeout(Duration::ZERO);
        let since = self.observations.running.get(&task.id);
        let mut others = self.input.slots.values().flat_map(Slot::current);

        since.is_some_and(|since| self.input.now.time.since(*since) >= timeout)
            && others.any(|other| self.desired.is_updated(other) && !self.has_yet_to_pass(other))
    }

    /// Returns whether a task belongs to a guarded update, and has not passed.
    pub(super) fn has_yet_to_pass(&self, task: &SlotTask) -> bool {
        let Some((_, state)) = self.guarded_update() else {
            return false;
        };

        let (failures, _) = self.observations.update_failures(self.desired.update);
        // Once the update has failed, or is about to, no task counts as passed, so that the old tasks keep running.
        let has_passed = state == UpdateState::Updating
            && !self.policy.is_exceeded_by(failures, self.input.slots.len())
            && self.observations.passed.contains_key(&task.id)
            && self.is_report_current(task);
        self.desired.is_updated(task) && !has_passed
    }

    /// Returns whether a task has passed its guarded update, and its watch is not over.
    pub(super) fn is_watched(&self, task: &SlotTask) -> bool {
        match (
            self.guarded_update(),
            self.observations.passed.get(&task.id),
        ) {
            (Some((guard, _)), Some(&passed)) => {
                self.desired.is_updated(task)
                    && (!self.is_due(passed + guard.watch) || self.is_watch_extended())
            }
            (None, _) | (_, None) => false,
        }
    }

    /// Returns whether the old tasks stay in reserve after the watch, because the release may yet need them.
    fn is_watch_extended(&self) -> bool {
        self.input.has_failing_route && !self.is_due(self.input.now.time + EXTENSION)
    }

    /// Returns whether the other slots have enough old tasks for the reserve. The slot that is being reconciled is not
    /// in `self.slots`.
    pub(super) fn is_reserve_full(&self) -> bool {
        let tasks = self.slots.values().flat_map(Slot::current);
        let mut old = tasks.filter(|task| !self.desired.is_updated(task) && self.serves(task));
        old.nth(extra_tasks(self.cluster) - 1).is_some()
    }

    /// Returns whether another slot has a new task that does not serve yet.
    pub(super) fn is_another_starting(&self) -> bool {
        let mut tasks = self.slots.values().flat_map(Slot::current);
        tasks.any(|task| {
            task.node.is_some()
                && self.desired.is_updated(task)
                && (!self.runs(task) || self.has_yet_to_pass(task))
        })
    }

    /// Returns what a guarded update waits for, for its message.
    pub(super) fn pending_proof(&self) -> Option<String> {
        let (guard, _) = self.guarded_update()?;
        let mut newest = self.slots.values().filter_map(|slot| slot.current().next());

        if let Some(task) = newest
            .clone()
            .find(|task| self.runs(task) && self.has_yet_to_pass(task))
        {
            return Some(match self.verdict(task) {
                Some(Verdict::Waiting(cause)) => {
                    format!("waiting for a good response: {}", one_line(cause))
                }
                Some(_) | None => "waiting for a good response".to_owned(),
            });
        }

        let all_serve = newest.all(|task| self.runs(task) && self.desired.matches(task));
        all_serve.then(|| {
            format!(
                "{} for {} s",
                UpdateMessage::WATCHING,
                guard.watch.as_secs()
            )
        })
    }

    /// Returns the longest time that an old task took to listen and to pass.
    fn time_needed(&self) -> Duration {
        let mut longest = Duration::ZERO;
        for slot in self.input.slots.values() {
            for task in slot
                .tasks
                .iter()
                .filter(|task| !self.desired.is_updated(task))
            {
                let Some(report) = self.report(task) else {
                    continue;
                };
                let Some(startup) = &report.startup else {
                    continue;
                };

                let to_pass = match slot.passed {
                    Some((id, passed)) if id == task.id => passed.since(report.since),
                    Some(_) | None => Duration::ZERO,
                };
                longest = longest.max(Duration::from_secs(startup.seconds.into()) + to_pass);
            }
        }
        longest
    }

    /// Returns why the new task at `position` has failed its guarded update, if it has.
    pub(super) fn canary_failure(&self, slot: &Slot, position: usize) -> Option<String> {
        let (_, state) = self.guarded_update()?;
        let task = &slot.tasks[position];
        // The end of a task is counted when it is observed.
        if !self.desired.is_updated(task) || self.state(task).is_some_and(TaskState::is_terminal) {
            return None;
        }

        let has_passed = self.observations.passed.contains_key(&task.id);
        if state == UpdateState::Updating && !has_passed && self.has_lost_last_server(slot) {
            return Some(
                "it was not ready when the node of the old version failed; deploy again".to_owned(),
            );
        }
        // The loss of its node says nothing about the new version. The task is replaced like any other.
        if self.is_abandoned(task) {
            return None;
        }
        if let Some(Verdict::Failed(cause)) = self.verdict(task) {
            return Some(one_line(cause));
        }

        let (since, cause) = match self.state(task)? {
            TaskState::Starting => self.wait_for_port(task)?,
            TaskState::Running => self.wait_for_verdict(task)?,
            _ => return None,
        };
        let timeout = self.desired.spec.start_timeout(self.time_needed());
        if !self.is_due(since + timeout) {
            return None;
        }

        let seconds = timeout.as_secs();
        Some(format!(
            "not ready after {seconds} s: {cause} (the label {START_TIMEOUT} allows more time)"
        ))
    }

    /// Returns whether the old task of a slot was the only one that served, and its node is lost. The old version is
    /// known to work, so it is the surest way to restore the service.
    fn has_lost_last_server(&self, slot: &Slot) -> bool {
        let is_lost = slot
            .current()
            .any(|task| !self.desired.is_updated(task) && self.is_abandoned(task));
        is_lost
            && !self
                .slots
                .values()
                .flat_map(Slot::current)
                .any(|task| self.serves(task))
    }

    /// Returns the time since which a task has been expected to listen, and what it does instead. A task with a health
    /// check is judged by that check.
    fn wait_for_port(&self, task: &SlotTask) -> Option<(Time, String)> {
        let error = self.error_of(task);
        if TaskBlocker::parse(&error) != Some(TaskBlocker::NotListening) {
            return None;
        }
        let since = *self.observations.starting.get(&task.id)?;
        Some((since, format!("it {}", one_line(&error))))
    }

    /// Returns the time since which a task has been expected to give good responses, and what it does instead.
    fn wait_for_verdict(&self, task: &SlotTask) -> Option<(Time, String)> {
        if self.observations.passed.contains_key(&task.id) {
            return None;
        }

        let cause = match self.verdict(task) {
            Some(Verdict::Waiting(cause)) => one_line(cause),
            Some(_) | None => "no ingress node has checked it; see 'shoal route ls'".to_owned(),
        };
        Some((*self.observations.running.get(&task.id)?, cause))
    }
}

//! Guarded updates: finds out whether a canary has proved itself or has failed.
//!
//! A task has proved itself once an ingress node has passed it and any task of its version has run for the canary
//! period. Ingress nodes judge the responses; only the timeouts are decided here.

use std::time::Duration;

use shoal_protocol::docker_api::TaskBlocker;
use shoal_protocol::spec::guard::{Guard, START_TIMEOUT};
use shoal_protocol::value::{Slot, SlotTask, UpdateState, Verdict};
use shoal_protocol::{TaskState, Time};

use super::Reconciler;
use crate::status::findings::one_line;

/// Time for which the last old task stays after its successor has taken over the traffic. Pages that it has just served
/// still get their assets from it.
const ASSET_GRACE: Duration = Duration::from_secs(5);

impl Reconciler<'_, '_> {
    /// Returns the guard and the state of an update that is in progress, or has failed and awaits its rollback.
    fn guarded_update(&self) -> Option<(Guard, UpdateState)> {
        let progress = self.progress.as_ref()?;
        let is_undecided = matches!(
            progress.state,
            UpdateState::Updating | UpdateState::RollbackStarted
        );
        // A rollback is not guarded, as there is nothing further to go back to.
        let is_current = progress.index == self.desired.update && !self.desired.rolled_back;
        (is_undecided && is_current).then_some((self.guard?, progress.state))
    }

    fn verdict(&self, task: &SlotTask) -> Option<&Verdict> {
        self.input.verdicts?.get(&task.id)
    }

    /// Records when a new task has started and passed, and whether its version has outlasted the canary period.
    pub(super) fn observe_canary(&mut self, task: &SlotTask, state: TaskState) {
        let Some((guard, _)) = self.guarded_update() else {
            return;
        };
        if !self.desired.is_updated(task) {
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
            None => self.input.verdicts.is_none() || self.is_overlooked(task, guard),
        };
        if has_passed {
            self.observations.passed.entry(task.id).or_insert(now);
        }

        if let Some(&passed) = self.observations.passed.get(&task.id)
            && self.is_due(passed + guard.canary_period)
            && self.is_report_current(task)
        {
            self.observations.proven_update = self.desired.update;
        }
    }

    /// Returns whether a task of a proven version has timed out waiting for a verdict. That happens in a service with
    /// more tasks than an ingress node reports on.
    fn is_overlooked(&self, task: &SlotTask, guard: Guard) -> bool {
        let since = self.observations.running.get(&task.id);
        self.observations.proven_update == self.desired.update
            && since.is_some_and(|since| self.input.now.time.since(*since) >= guard.start_timeout)
    }

    /// Returns whether a running task belongs to a guarded update, and has yet to prove itself.
    pub(super) fn is_canary(&self, task: &SlotTask) -> bool {
        let Some((_, state)) = self.guarded_update() else {
            return false;
        };

        let (failures, _) = self.observations.update_failures(self.desired.update);
        // Once the update has failed, or is about to, no task counts as proven, so that the old tasks keep running.
        let is_proven = state == UpdateState::Updating
            && !self.policy.is_exceeded_by(failures, self.input.slots.len())
            && self.observations.proven_update == self.desired.update
            && self.observations.passed.contains_key(&task.id);
        self.desired.is_updated(task) && !is_proven
    }

    /// Returns whether a slot keeps a guarded update from continuing, although its newest task runs.
    pub(super) fn is_being_proved(&self, slot: &Slot, task: &SlotTask) -> bool {
        self.is_canary(task) || (self.guarded_update().is_some() && slot.current().count() > 1)
    }

    /// Returns what the first unproven task waits for, for the message of the update.
    pub(super) fn pending_proof(&self) -> Option<String> {
        let (guard, _) = self.guarded_update()?;
        let mut tasks = self.slots.values().flat_map(Slot::current);
        let task = tasks.find(|task| self.serves(task) && self.is_canary(task))?;

        Some(match self.verdict(task) {
            Some(Verdict::Waiting(cause)) => {
                format!("waiting for a good response: {}", one_line(cause))
            }
            _ if self.observations.passed.contains_key(&task.id) => {
                format!(
                    "watching the new version for {} s",
                    guard.canary_period.as_secs()
                )
            }
            _ => "waiting for a good response".to_owned(),
        })
    }

    /// Returns whether the predecessor of a task is the last of its version, and pages may still need its assets.
    pub(super) fn keeps_assets(&self, task: &SlotTask) -> bool {
        let Some(&passed) = self.observations.passed.get(&task.id) else {
            return false;
        };

        // The task's own slot is not in `self.slots` while it is reconciled, so its predecessor is not counted.
        let is_last = !self
            .slots
            .values()
            .flat_map(Slot::current)
            .any(|other| self.serves(other) && !self.desired.is_updated(other));
        self.input.verdicts.is_some() && is_last && !self.is_due(passed + ASSET_GRACE)
    }

    /// Returns why the new task at `position` has failed its guarded update, if it has.
    pub(super) fn canary_failure(&self, slot: &Slot, position: usize) -> Option<String> {
        let (guard, state) = self.guarded_update()?;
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
        if !self.is_due(since + guard.start_timeout) {
            return None;
        }

        let seconds = guard.start_timeout.as_secs();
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

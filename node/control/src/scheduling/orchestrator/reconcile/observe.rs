//! Turns the reports of tasks into the times and counts that deadlines and updates depend on.

use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::RestartCondition;
use shoal_protocol::value::{Slot, SlotTask, UpdateState};
use shoal_protocol::{TaskState, WallTime};

use super::Reconciler;
use crate::scheduling::orchestrator::{is_lost, restart_policy, slot};

impl Reconciler<'_, '_> {
    /// Records when tasks were first seen running or ended, and counts failures.
    pub(super) fn observe(&mut self) {
        if !self.observations.is_recovered {
            for slot in self.input.slots.values() {
                self.recover_times(slot);
            }
        }
        self.observations.is_recovered = true;

        self.schedule_wait_deadline();
        for (&name, slot) in self.input.slots {
            for position in slot::current_positions(slot, 0) {
                self.observe_task(name, slot, position);
            }
        }
    }

    /// Dates the states of a slot's tasks from their reports, so that deadlines continue under a new holder. Only
    /// differences on one node's clock are used.
    fn recover_times(&mut self, slot: &Slot) {
        let now = self.input.now.time;
        for task in slot.current() {
            let clock = self.node_of(task).and_then(|node| node.clock);
            let (Some(clock), Some(report)) = (clock, self.report(task)) else {
                continue;
            };

            let since = now - clock.since(report.since);
            if report.state == TaskState::Starting {
                self.observations.starting.insert(task.id, since);
            }
            if report.state != TaskState::Running {
                continue;
            }

            self.observations.running.insert(task.id, since);
            if let Some((id, passed)) = slot.passed
                && id == task.id
            {
                let passed = now - clock.since(passed);
                self.observations.passed.insert(id, passed.max(since));
            }
        }
    }

    /// Stores when the newest task of a slot has passed its guard, which no report shows.
    pub(super) fn remember_pass(&self, slot: &mut Slot) {
        let Some(task) = slot.current().next() else {
            return;
        };
        let is_known = slot.passed.is_some_and(|(id, _)| id == task.id);
        if !is_known
            && let Some(&passed) = self.observations.passed.get(&task.id)
            && let Some(clock) = self.node_of(task).and_then(|node| node.clock)
        {
            // After a rollback, the newest task is one that has passed long ago.
            let age = self.input.now.time.since(passed);
            let nanos = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
            slot.passed = Some((task.id, WallTime(clock.0.saturating_sub(nanos))));
        }
    }

    fn observe_task(&mut self, name: SlotName, slot: &Slot, position: usize) {
        let now = self.input.now.time;
        let task = &slot.tasks[position];
        let (Some(node), Some(state)) = (task.node, self.state(task)) else {
            return;
        };

        // The last report of a lost node does not show that the task keeps running, so its monitor period starts again.
        if is_lost(task, self.cluster) && !state.is_terminal() {
            self.observations.running.remove(&task.id);
            return;
        }

        if state == TaskState::Running {
            self.observations.running.entry(task.id).or_insert(now);
        } else if state < TaskState::Running {
            self.observations.running.remove(&task.id); // it starts again after a reboot
        }
        self.observe_canary(task, state);
        // Later plans see the same report again, but each end must be counted only once.
        if !state.is_terminal() || self.observations.ended.contains_key(&task.id) {
            return;
        }

        self.observations.ended.insert(task.id, now);
        match state {
            _ if self.is_refused(task) => {
                self.observations
                    .note_refusal(self.desired.update, node, now)
            }
            TaskState::Rejected => self.observations.note_rejection(node, now),
            TaskState::Failed => self.observations.note_failure(node, now),
            _ => {}
        }

        if self.fails_the_update(slot, position, state)
            && !self.has_attempts_left(name, slot, position, state)
        {
            self.observations
                .note_update_failure(self.desired.update, task.id);
        }
    }

    /// Returns whether a node has failed to start the process of a stack's new task, and another task will follow.
    fn is_refused(&self, task: &SlotTask) -> bool {
        let Some(report) = self.report(task) else {
            return false;
        };
        let has_not_started = match report.state {
            TaskState::Rejected => true,
            TaskState::Failed => self.is_always_restarted() && report.exit_code.is_none(),
            _ => false,
        };
        has_not_started && self.desired.spec.checks_readiness() && self.desired.is_updated(task)
    }

    /// Returns whether a stack's new task has ended with its machine, and another task will follow. If it has crashed by
    /// itself while its daemon was away, that one crashes too.
    fn is_interrupted(&self, task: &SlotTask) -> bool {
        self.report(task)
            .is_some_and(|report| report.is_interrupted)
            && self.is_always_restarted()
            && self.desired.spec.checks_readiness()
            && self.desired.is_updated(task)
    }

    fn is_always_restarted(&self) -> bool {
        let policy = self.restart_policy();
        policy.condition != RestartCondition::None && policy.max_attempts == 0
    }

    /// Returns whether the end of a task may be the fault of its node, so that the update waits for another attempt.
    fn may_be_fault_of_node(&self, task: &SlotTask) -> bool {
        self.is_interrupted(task)
            || self.is_refused(task) && !self.observations.is_version_refused(self.desired.update)
    }

    /// Returns whether a task has ended without counting against the update, because its node may be at fault.
    pub(super) fn needs_another_node(&self, task: &SlotTask) -> bool {
        self.is_interrupted(task)
            || self.is_refused(task) && !self.observations.has_failed_update(task.id)
    }

    /// Returns whether the task at `position` has exited with 0 after doing its work. That is no failure: a rollback
    /// would make the old version do its work again. In a stack, the successor of a task that kept running is no such task.
    fn has_done_its_work(&self, slot: &Slot, position: usize) -> bool {
        let predecessor = slot.tasks[position + 1..]
            .iter()
            .find(|task| !self.desired.is_updated(task));
        let spec = &self.desired.spec;
        let follows_a_server = (spec.checks_readiness() || spec.has_implied_restart())
            && predecessor.is_some_and(|task| {
                task.last_seen.or(self.state(task)) == Some(TaskState::Running)
            });

        self.state(&slot.tasks[position]) == Some(TaskState::Complete)
            && restart_policy::of_slot(self.restart_policy(), spec, slot).condition
                != RestartCondition::Any
            && !follows_a_server
    }

    /// Returns whether the end of the task at `position` counts as a failure of the update in progress.
    fn fails_the_update(&self, slot: &Slot, position: usize, state: TaskState) -> bool {
        let task = &slot.tasks[position];
        let is_updating = self.input.progress.is_some_and(|progress| {
            progress.index == self.desired.update
                && matches!(
                    progress.state,
                    UpdateState::Updating | UpdateState::RollbackStarted
                )
        });
        if !is_updating || !self.desired.is_updated(task) {
            return false;
        }
        if self.has_done_its_work(slot, position) || self.may_be_fault_of_node(task) {
            return false;
        }

        // A crash counts until the update ends, unless the user has limited that to a monitor period.
        let counts_late = self.guard.is_some()
            || (state == TaskState::Failed && self.desired.spec.chosen_monitor().is_none());
        if counts_late && !self.desired.rolled_back {
            return true;
        }

        let monitor = Duration::from_nanos(self.policy.monitor);
        let since = self.observations.running.get(&task.id);
        // A task that was never seen running counts as having ended within the monitor period.
        since.is_none_or(|since| self.input.now.time.since(*since) < monitor)
    }
}

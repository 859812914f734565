//! Turns the reports of tasks into the times and counts that deadlines and updates depend on.

use std::time::Duration;

use shoal_protocol::TaskState;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::RestartCondition;
use shoal_protocol::value::{Slot, SlotTask, UpdateState};

use super::Reconciler;
use crate::orchestrator::{is_lost, slot};

impl Reconciler<'_, '_> {
    /// Records when tasks were first seen running or ended, and counts failures.
    pub(super) fn observe(&mut self) {
        self.schedule_wait_deadline();
        for (&name, slot) in self.input.slots {
            for position in slot::current_positions(slot, 0) {
                self.observe_task(name, slot, position);
            }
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
        }
        self.observe_canary(task, state);
        // Later plans see the same report again, but each end must be counted only once.
        if !state.is_terminal() || self.observations.ended.contains_key(&task.id) {
            return;
        }

        self.observations.ended.insert(task.id, now);
        match state {
            TaskState::Rejected => self.observations.note_rejection(node, now),
            TaskState::Failed => self.observations.note_failure(node, now),
            _ => {}
        }

        if self.fails_the_update(task, state)
            && !self.has_attempts_left(name, slot, position, state)
        {
            self.observations
                .note_update_failure(self.desired.update, task.id);
        }
    }

    /// Returns whether the end of a task counts as a failure of the update in progress.
    fn fails_the_update(&self, task: &SlotTask, state: TaskState) -> bool {
        let is_updating = self.input.progress.is_some_and(|progress| {
            progress.index == self.desired.update
                && matches!(
                    progress.state,
                    UpdateState::Updating | UpdateState::RollbackStarted
                )
        });
        // A one-off task that completed is not a failure: a rollback would make the old version do its work again.
        let is_done = state == TaskState::Complete
            && self.restart_policy().condition != RestartCondition::Any;
        if !is_updating || !self.desired.is_updated(task) || is_done {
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

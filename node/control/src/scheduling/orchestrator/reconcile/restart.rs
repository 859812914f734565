//! Applies a service's restart policy to ended tasks, and retries rejected tasks with backoff.

use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ONE_OFF_STEP_MAX;
use shoal_protocol::value::{Restarts, Slot, SlotTask};
use shoal_protocol::{TaskState, WallTime};

use super::Reconciler;
use crate::limits::backoff;
use crate::scheduling::orchestrator::fate::Reason;
use crate::scheduling::orchestrator::restart_policy::{self, Attempts};
use crate::scheduling::orchestrator::slot::{
    current_positions, follows_an_ended_task, is_staged, reinstate, should_run,
};
use crate::status::findings::one_line;

/// Initial backoff of a slot after a node rejected its task. It doubles with each consecutive rejection, up to
/// [`REJECTED_DELAY_MAX`].
const REJECTED_DELAY: Duration = Duration::from_millis(250);
const REJECTED_DELAY_MAX: Duration = Duration::from_secs(30);

impl Reconciler<'_, '_> {
    /// Stores that a service with an implied restart is no one-off step, once one of its tasks has shown that. It stays
    /// so, as the later runs of a worker that recycles itself may be short.
    pub(super) fn remember_kept_running(&mut self, slot: &mut Slot) {
        if slot.keeps_running
            || !self.input.implies_restarts
            || !self.desired.spec.has_implied_restart()
        {
            return;
        }

        let keeps_running =
            self.has_kept_running || slot.current().any(|task| self.is_long_running(task));
        slot.keeps_running = keeps_running;

        // The slots that this round has passed follow in the next one.
        self.needs_another_round |= keeps_running && !self.has_kept_running;
        self.has_kept_running |= keeps_running;
    }

    /// Returns whether a task has listened on a port, or runs for longer than a one-off step.
    fn is_long_running(&self, task: &SlotTask) -> bool {
        let startup = self.report(task).and_then(|report| report.startup.as_ref());
        if startup.is_some_and(|startup| !startup.ports.is_empty()) {
            return true;
        }

        let since = self.observations.running.get(&task.id);
        self.state(task) == Some(TaskState::Running)
            && since.is_some_and(|since| self.is_due(*since + ONE_OFF_STEP_MAX))
    }

    /// Restarts the ended task at `position` once its delay is over, or keeps it as history if the policy forbids that.
    pub(super) fn restart(
        &mut self,
        name: SlotName,
        slot: &mut Slot,
        position: usize,
        reason: Reason,
    ) {
        let Some(state) = self.state(&slot.tasks[position]) else {
            return;
        };

        let now = self.input.now.time;
        let task = &slot.tasks[position];
        let ended = self
            .observations
            .ended
            .get(&task.id)
            .copied()
            .unwrap_or(now);
        let note = self.error_of(task);
        self.note_blocked_eviction(slot, position, &note);

        // The restart policy applies only to tasks that were started.
        let is_rejected = state == TaskState::Rejected || is_staged(&slot.tasks[position]);
        let has_older_task = slot.tasks[position + 1..]
            .iter()
            .any(|task| should_run(task) && !self.is_abandoned(task));
        if !is_rejected && !self.may_restart(name, slot, position, state) {
            // Shutting the task down finishes the slot, which is too early while an older task is still wanted.
            if !has_older_task {
                for lost in current_positions(slot, position + 1) {
                    self.stop(slot, lost, Reason::NodeLost);
                }
                self.stop(slot, position, reason);
                self.needs_another_round |= self.mode.is_job(); // another slot gets its turn
            }
            return;
        }

        let delay = if is_rejected {
            self.rejection_backoff(name)
        } else {
            restart_policy::delay(self.restart_policy())
        };
        // A failing node may report its tasks as ended just before it disappears. The tasks are not to blame, so the
        // restart delay does not apply to them.
        let ended_with_node = !is_rejected && self.is_abandoned(&slot.tasks[position]);
        if !ended_with_node && !self.is_due(ended + delay) {
            return;
        }
        if self.node_takes_no_tasks(name) || (!self.starts_first && self.is_stopping(slot)) {
            return; // if the task were shut down without a successor, the slot would look finished
        }

        if is_rejected {
            *self.observations.rejections.entry(name).or_default() += 1;
        } else {
            self.observations
                .note_restart(name, slot.tasks[position].index, now);
        }
        if !is_rejected && !ended_with_node {
            count_restart(slot, state, &note, self.input.now.wall);
        }
        let was_staged = is_staged(&slot.tasks[position]);
        self.stop(slot, position, reason);

        // No new task is needed if an older one of the slot can stay.
        let staying = slot.tasks.iter().position(|task| {
            should_run(task) && !self.is_abandoned(task) && self.eviction(task).is_none()
        });
        let Some(staying) = staying else {
            return self.replace(name, slot, self.stops_first(slot));
        };

        let was_update =
            was_staged || (self.starts_first && !self.desired.matches(&slot.tasks[staying]));
        if !was_update {
            // At the front of the slot, the ended replacement could later make the slot look finished.
            reinstate(slot, staying);
            self.needs_another_round = true;
        }
    }

    /// Returns the time for which a slot waits after its task was rejected.
    fn rejection_backoff(&self, name: SlotName) -> Duration {
        let rejections = self.observations.rejections.get(&name).copied();
        backoff::exponential(REJECTED_DELAY, REJECTED_DELAY_MAX, rejections.unwrap_or(0))
    }

    /// Returns whether the ended task at `position` is restarted before an update judges its version.
    ///
    /// A failed update returns to the previous version. That does not help in a slot where the previous version had
    /// failed too, so there the new one gets the attempts of the restart policy, as in Swarm. Unlimited attempts would
    /// never lead to a verdict.
    pub(super) fn has_attempts_left(
        &self,
        name: SlotName,
        slot: &Slot,
        position: usize,
        state: TaskState,
    ) -> bool {
        matches!(state, TaskState::Complete | TaskState::Failed)
            && self.restart_policy().max_attempts > 0
            && follows_an_ended_task(slot, position)
            && self.may_restart(name, slot, position, state)
    }

    fn may_restart(&self, name: SlotName, slot: &Slot, position: usize, state: TaskState) -> bool {
        if self.mode.is_job() && state == TaskState::Complete {
            return false;
        }

        // The slot's history also counts, so that a new holder knows of restarts that it has not seen.
        let index = slot.tasks[position].index;
        let attempts = Attempts {
            seen: self.observations.restarts(name, index),
            recorded: restart_policy::recorded_attempts(&slot.tasks[position + 1..], index),
        };
        let policy = restart_policy::of_slot(self.restart_policy(), &self.desired.spec, slot);
        restart_policy::allows(&policy, state, attempts, self.input.now.time)
    }
}

/// Counts the restart of a task that has ended in `state`, with this `error`.
fn count_restart(slot: &mut Slot, state: TaskState, error: &str, now: WallTime) {
    let cause = if state == TaskState::Complete {
        "exit with status 0".to_owned()
    } else {
        one_line(error.trim_start_matches("task: "))
    };
    slot.restarts = Some(Restarts {
        count: slot.restarts.as_ref().map_or(0, |before| before.count) + 1,
        last: now,
        cause,
    });
}

//! Jobs: tasks that run to completion, with one slot for each completion.
//!
//! A slot is done once any of its tasks in the current run has completed, so work that was done twice, because a node
//! was cut off for a while, counts once. A change of the service starts another run, after the tasks of the earlier run
//! have ended. Source of the model: SwarmKit, `orchestrator/jobs`. Differences: tasks that are still stopping count
//! towards the limit of concurrent tasks, and work on a drained node stops there before it starts elsewhere.

use shoal_protocol::TaskState;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{Slot, SlotTask};

use super::{Reconciler, replicas};
use crate::scheduling::orchestrator::{Reason, SLOTS_CREATED_MAX, is_complete, names_in_use, slot};

impl Reconciler<'_, '_> {
    /// Chooses the slots of a replicated job that get a task now: the lowest ones that are not done, up to the limit of
    /// concurrent tasks.
    pub(super) fn run_replicated_job(&mut self, completions: u64, concurrent: u64) {
        self.observations.track_job_run(self.desired.index);

        let completions = u32::try_from(completions).unwrap_or(u32::MAX);
        for name in names_in_use(&self.slots) {
            let is_job_slot = matches!(name, SlotName::Replica(number) if number < completions);
            if !is_job_slot {
                replicas::discard(self, name);
            }
        }
        self.stop_obsolete_job_tasks();

        let concurrent = usize::try_from(concurrent).unwrap_or(usize::MAX);
        let in_progress = self
            .slots
            .values()
            .filter(|slot| self.is_in_progress(slot))
            .count();
        let free = concurrent.saturating_sub(in_progress);

        let mut waiting = (0..completions)
            .map(SlotName::Replica)
            .filter(|name| self.needs_job_task(*name));
        let chosen: Vec<SlotName> = waiting.by_ref().take(free.min(SLOTS_CREATED_MAX)).collect();
        // If `SLOTS_CREATED_MAX` has cut the batch short, the next plan is due at once.
        if chosen.len() < free && waiting.next().is_some() {
            self.wake_at(self.input.now.time);
        }

        for name in chosen {
            self.slots.entry(name).or_default();
            self.fillable.insert(name);
        }
    }

    /// Returns whether a slot of a job has work left and no task for it.
    fn needs_job_task(&self, name: SlotName) -> bool {
        let slot = self.slots.get(&name);
        slot.is_none_or(|slot| !self.is_in_progress(slot) && !self.is_finished(slot))
    }

    /// Stops tasks that do not belong to the current run of a job, and tasks whose work another task has completed.
    pub(super) fn stop_obsolete_job_tasks(&mut self) {
        for name in names_in_use(&self.slots) {
            self.with_slot(name, |reconciler, _, slot| {
                reconciler.stop_obsolete_tasks_in(slot)
            });
        }
    }

    fn stop_obsolete_tasks_in(&mut self, slot: &mut Slot) {
        let done = slot.tasks.iter().position(|task| self.is_done(task));
        for position in slot::current_positions(slot, 0) {
            let is_of_past_run =
                slot.tasks[position].index != self.desired.index || self.desired.is_idle;
            if Some(position) == done {
                self.stop(slot, position, Reason::Exited);
            } else if done.is_some() || is_of_past_run {
                self.stop(slot, position, Reason::JobOver);
            }
        }

        // The slot records the completion, so that it is still known once the node's report is gone.
        if let Some(done) = done {
            slot.tasks[done].last_seen = Some(TaskState::Complete);
        }
        slot::forget_unplaced(slot);
    }

    /// Returns whether a slot of a job needs no further task: its work is done, or it failed and should not be retried.
    pub(super) fn is_job_finished(&self, slot: &Slot) -> bool {
        let has_failed = slot.tasks.first().is_some_and(|task| {
            let ended = matches!(
                task.last_seen,
                Some(TaskState::Failed | TaskState::Shutdown)
            );
            ended && task.desired == TaskState::Shutdown && self.desired.matches(task)
        });
        has_failed || slot.tasks.iter().any(|task| self.is_done(task))
    }

    fn is_done(&self, task: &SlotTask) -> bool {
        is_complete(task, self.report(task), self.desired.index)
    }

    /// Returns whether a slot counts towards the limit of concurrent tasks.
    fn is_in_progress(&self, slot: &Slot) -> bool {
        slot::head(slot).is_some() || self.is_stopping(slot)
    }
}

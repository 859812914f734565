//! Jobs: tasks that run to completion, with one slot for each completion.
//!
//! A slot is done once any of its tasks in the present run has completed, so work that was done twice, because a node
//! was cut off for a while, counts once. A change of the service starts another run, after the tasks of the earlier run
//! have ended. Source of the model: SwarmKit, `orchestrator/jobs`. Differences: tasks that are still ending count
//! towards the limit of concurrent tasks, and work on a drained node ends there before it starts elsewhere.

use shoal_protocol::TaskState;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{Slot, SlotTask};

use super::{Reconciler, replicas};
use crate::orchestrator::slot::{self, should_run};
use crate::orchestrator::{SLOTS_CREATED_MAX, is_complete, names_in_use};

impl Reconciler<'_, '_> {
    /// Chooses the slots of a replicated job that get a task now: the lowest ones that are not done, up to the limit of
    /// concurrent tasks.
    pub(super) fn run_replicated_job(&mut self, completions: u64, concurrent: u64) {
        self.observations.track_job_run(self.desired.index);
        let completions = u32::try_from(completions).unwrap_or(u32::MAX);
        let is_job_slot =
            |name: &SlotName| matches!(name, SlotName::Replica(number) if *number < completions);
        for name in names_in_use(&self.slots)
            .into_iter()
            .filter(|name| !is_job_slot(name))
        {
            replicas::discard(self, name);
        }
        self.stop_obsolete_job_tasks();
        let concurrent = usize::try_from(concurrent).unwrap_or(usize::MAX);
        let in_progress = self
            .slots
            .values()
            .filter(|slot| self.is_in_progress(slot))
            .count();
        let free = concurrent.saturating_sub(in_progress);
        let mut next =
            (0..completions)
                .map(SlotName::Replica)
                .filter(|name| match self.slots.get(name) {
                    Some(slot) => !self.is_in_progress(slot) && !self.is_finished(slot),
                    None => true,
                });
        let chosen: Vec<SlotName> = next.by_ref().take(free.min(SLOTS_CREATED_MAX)).collect();
        if chosen.len() < free && next.next().is_some() {
            self.wake_at(self.input.now.time);
        }
        for name in chosen {
            self.slots.entry(name).or_default();
            self.fillable.insert(name);
        }
    }

    /// Ends tasks that do not belong to the present run of a job, and tasks whose work another task has completed.
    pub(super) fn stop_obsolete_job_tasks(&mut self) {
        for name in names_in_use(&self.slots) {
            self.with_slot(name, |reconciler, _, slot| {
                let index = reconciler.desired.index;
                let done = slot.tasks.iter().position(|task| reconciler.is_done(task));
                for position in 0..slot.tasks.len() {
                    let task = &slot.tasks[position];
                    if Some(position) == done {
                        if should_run(task) || task.last_seen != Some(TaskState::Complete) {
                            reconciler.shut_down(slot, position, Some(TaskState::Complete), "");
                        }
                    } else if should_run(task)
                        && (done.is_some() || task.index != index || reconciler.desired.is_idle)
                    {
                        let state = reconciler.state(task);
                        reconciler.shut_down(slot, position, state, "");
                    }
                }
                // Tasks that never had a node are not kept as history.
                slot.tasks
                    .retain(|task| should_run(task) || task.node.is_some());
            });
        }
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
        let report = task
            .node
            .and_then(|node| (self.input.report)(node, task.id));
        is_complete(task, report, self.desired.index)
    }

    /// Returns whether a slot counts towards the limit of concurrent tasks.
    fn is_in_progress(&self, slot: &Slot) -> bool {
        slot::head(slot).is_some() || self.is_stopping(slot)
    }
}

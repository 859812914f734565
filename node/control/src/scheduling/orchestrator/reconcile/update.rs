//! Applies a rolling update to slots: determines the phase of each slot for the updater, and replaces the tasks of the
//! slots that it picks.

use std::collections::BTreeSet;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{RestartCondition, UpdateOrder};
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, TaskId, TaskState};

use super::Reconciler;
use crate::scheduling::orchestrator::slot::{self, head, should_run};
use crate::scheduling::orchestrator::template_of;
use crate::scheduling::orchestrator::usage::resources_of;
use crate::scheduling::updater::{self, Change, Phase};

impl Reconciler<'_, '_> {
    /// Takes the next step of the service's update.
    pub(super) fn update(&mut self) {
        let mut phases: Vec<(SlotName, Phase)> = self
            .slots
            .iter()
            .filter(|(_, slot)| slot::is_live(slot))
            .map(|(&name, slot)| (name, self.phase(name, slot)))
            .collect();
        if phases.iter().any(|(_, phase)| *phase == Phase::Unplaced) {
            self.mark_irreplaceable_tasks(&mut phases);
        }

        let refusal = self.refusal(&phases).or_else(|| self.pending_proof());
        let (failures, failed) = self.observations.update_failures(self.desired.update);
        let failed = failed.map(|id| (id, self.error_of_task(id)));
        let is_watched = self
            .slots
            .values()
            .flat_map(Slot::current)
            .any(|task| self.is_watched(task));
        let step = updater::step(&updater::Input {
            policy: &self.policy,
            rolls_back: self.desired.rolled_back,
            index: self.desired.update,
            change: self.change(),
            progress: self.progress.as_ref(),
            slots: &phases,
            is_watched,
            failures,
            failed: failed.as_ref().map(|(id, error)| (*id, error.as_str())),
            refusal: refusal.as_deref(),
            now: self.input.now,
        });

        if let Some(wake) = step.wake {
            self.wake_at(wake);
        }
        for name in step.start {
            self.with_slot(name, Self::start_update);
            // A slot whose new task finds no node does not delay the update: the next slot has its turn.
            let phase = self.slots.get(&name).map(|slot| self.phase(name, slot));
            self.needs_another_round |= matches!(
                phase,
                Some(Phase::Settled | Phase::Unplaced | Phase::Pending)
            );
        }

        if let Some(progress) = step.progress {
            self.progress = progress;
            // A rollback that finds all old tasks in place is complete as it begins.
            self.needs_another_round |= self.desired.rolled_back;
        }
    }

    /// Returns what the last write of the service has changed.
    fn change(&self) -> Change {
        if !self.desired.has_new_tasks {
            return Change::Other;
        }
        match self.restart_policy().condition {
            RestartCondition::Any => Change::Tasks,
            RestartCondition::None | RestartCondition::OnFailure => Change::OneOffTasks,
        }
    }

    /// Returns why a task has failed. If it was stopped for its failure, its note outlasts its node's report.
    fn error_of_task(&self, id: TaskId) -> String {
        let mut tasks = self.slots.values().flat_map(|slot| &slot.tasks);
        match tasks.find(|task| task.id == id) {
            Some(task) if !should_run(task) && !task.note.is_empty() => task.note.clone(),
            Some(task) => self.error_of(task),
            None => String::new(),
        }
    }

    fn phase(&self, name: SlotName, slot: &Slot) -> Phase {
        if self.waits_for_node(slot) {
            return Phase::Pending; // it is updated once its node is back, or is no longer waited for
        }
        let Some(position) = head(slot) else {
            return if self.is_finished(slot) {
                Phase::Settled
            } else if !self.node_takes_no_tasks(name) {
                Phase::Replacing // its next task is still to come
            } else if self.is_stopping(slot) {
                Phase::Pending
            } else {
                Phase::Settled
            };
        };

        let task = &slot.tasks[position];
        let state = self.state(task);
        if self.node_takes_no_tasks(name) {
            return Phase::Pending; // it is updated once its node accepts tasks again
        }
        if self.is_abandoned(task) && self.is_stopping(slot) {
            return Phase::Replacing; // its successor follows once the other task has ended
        }
        if !self.desired.matches(task) {
            let running = state == Some(TaskState::Running);
            let was_refused = self.rejected_task(slot).is_some();
            return Phase::Dirty {
                running,
                successor_fits: true,
                was_refused,
            };
        }

        let kept = slot
            .tasks
            .iter()
            .filter(|task| task.desired != TaskState::Remove);
        let is_first = kept.count() == 1;
        match state {
            Some(_) if self.needs_another_node(task) => Phase::Replacing,
            // The task could not be prepared, and its predecessor keeps running.
            Some(state) if state.is_terminal() && slot::is_staged(task) => Phase::Unplaced,
            Some(state) if self.has_attempts_left(name, slot, position, state) => Phase::Replacing,
            Some(state) if state.is_terminal() => Phase::Settled,
            Some(TaskState::Running) if self.has_yet_to_pass(task) => Phase::Replacing,
            // It may have crashed since its node fell silent.
            Some(TaskState::Running)
                if self.desired.is_updated(task) && !self.is_report_current(task) =>
            {
                Phase::Replacing
            }
            Some(TaskState::Running) => {
                let since = self.observations.running.get(&task.id).copied();
                Phase::Running {
                    since: since.unwrap_or(self.input.now.time),
                    updated: self.desired.is_updated(task),
                }
            }
            // The first task of a slot replaces nothing, so the update need not wait for it.
            Some(_) | None if is_first && task.node.is_some() => Phase::Settled,
            Some(_) | None if is_first => Phase::Pending,
            Some(_) | None if task.node.is_some() => Phase::Replacing,
            Some(_) | None if self.replaces_old_version(slot, position) => Phase::Unplaced,
            Some(_) | None => Phase::Pending,
        }
    }

    /// Returns the reason why the new task of an updated slot has no node, or why the last attempt to prepare it
    /// failed.
    fn refusal(&self, phases: &[(SlotName, Phase)]) -> Option<String> {
        if let Some((name, _)) = phases.iter().find(|(_, phase)| *phase == Phase::Unplaced) {
            let slot = self.slots.get(name)?;
            let task = &slot.tasks[head(slot)?];
            return Some(if task.node.is_some() {
                self.error_of(task)
            } else {
                task.note.clone()
            });
        }

        // An update does not complete while all its tasks wait for a node, so its message has to say why they wait.
        let has_dirty_slot = phases
            .iter()
            .any(|(_, phase)| matches!(phase, Phase::Dirty { .. }));
        if updater::has_placed_nothing(phases) && !has_dirty_slot {
            let slots = phases.iter().filter_map(|(name, _)| self.slots.get(name));
            let mut tasks = slots.flat_map(Slot::current);
            if let Some(pending) = tasks.find(|task| task.node.is_none()) {
                return Some(pending.note.clone());
            }
        }

        let rejected = phases
            .iter()
            .filter(|(_, phase)| matches!(phase, Phase::Dirty { .. } | Phase::Replacing))
            .filter_map(|(name, _)| self.slots.get(name))
            .find_map(|slot| self.rejected_task(slot))?;
        Some(rejected.note.clone())
    }

    /// Returns a past task of a slot that belongs to the update and could not be prepared.
    fn rejected_task<'s>(&self, slot: &'s Slot) -> Option<&'s SlotTask> {
        slot.tasks.iter().find(|task| {
            !should_run(task)
                && task.last_seen == Some(TaskState::Rejected)
                && self.desired.is_updated(task)
        })
    }

    /// Marks the running tasks whose successor would not fit, so that the update keeps them. Called while a slot is
    /// unplaced: the update continues, but stops no task that it cannot replace. So a version that fits nowhere costs
    /// one batch.
    fn mark_irreplaceable_tasks(&mut self, phases: &mut [(SlotName, Phase)]) {
        // The resources of a stopping task are reserved for its own successor.
        let mut reserved: BTreeSet<NodeId> = self
            .slots
            .values()
            .flat_map(|slot| &slot.tasks)
            .filter(|task| !should_run(task) && !self.runs_nowhere(task))
            .filter_map(|task| task.node)
            .collect();

        for (name, phase) in phases {
            if let Phase::Dirty {
                running: true,
                successor_fits,
                ..
            } = phase
            {
                let node = self.node_fitting_successor(*name);
                // A node counts for one successor only, as the check ignores the others that would go there.
                *successor_fits = node.is_some_and(|node| reserved.insert(node));
            }
        }
    }

    /// Returns the node of a slot's newest task, if it would accept the task's successor.
    fn node_fitting_successor(&mut self, name: SlotName) -> Option<NodeId> {
        let slot = self.slots.get(&name)?;
        let task = slot.tasks[head(slot)?].clone();
        if self.successor_fits(&task) {
            task.node
        } else {
            None
        }
    }

    /// Returns whether the node of a running task would accept the task's successor.
    fn successor_fits(&mut self, task: &SlotTask) -> bool {
        let (Some(node), Some(template)) = (task.node, template_of(task)) else {
            return false;
        };
        if self.policy.order == UpdateOrder::StartFirst && !self.may_stop_first() {
            return self.accepts_task(node);
        }

        // The task stops first, so its resources count as free.
        let resources = resources_of(task, &template.resources.reservations);
        self.cluster.vacate(node, self.input.service, resources);
        let successor_fits = self.accepts_task(node);
        self.cluster.occupy(node, self.input.service, resources);
        successor_fits
    }

    /// Returns whether a task replaces one that an update stopped or is about to stop, rather than one that failed or
    /// lost its node.
    fn replaces_old_version(&self, slot: &Slot, position: usize) -> bool {
        slot.tasks.get(position + 1).is_some_and(|predecessor| {
            // An update stops a task without a note, while an eviction or a node failure leaves its reason there.
            predecessor.note.is_empty()
                && !predecessor.last_seen.is_some_and(TaskState::is_terminal)
                && !self.is_abandoned(predecessor)
        })
    }

    /// Begins to replace the task of a slot that the updater has picked.
    fn start_update(&mut self, name: SlotName, slot: &mut Slot) {
        let stops_first = self.policy.order != UpdateOrder::StartFirst || self.stops_first(slot);
        self.replace(name, slot, stops_first);
    }
}

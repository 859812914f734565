//! Changes a slot according to the fates of its tasks.

use shoal_protocol::TaskState;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{GenericResources, ModeKind};
use shoal_protocol::value::{Slot, SlotTask};

use super::Reconciler;
use super::last_writes::LastWrites;
use crate::scheduling::orchestrator::fate::{Fate, Reason, Stage};
use crate::scheduling::orchestrator::invariants::PREDECESSORS_MAX;
use crate::scheduling::orchestrator::slot::{
    self, current_positions, head, is_staged, reinstate, should_run,
};

impl Reconciler<'_, '_> {
    pub(super) fn reconcile_slot(&mut self, name: SlotName, slot: &mut Slot) {
        self.data().remember_home(slot);
        self.remember_pass(slot);
        self.remember_kept_running(slot);
        let Some(position) = head(slot) else {
            return self.fill(name, slot);
        };

        let fate = self.fate_of_newest(slot, position);
        let original = self.reinstated_task(slot, position);
        if original.is_none() {
            self.retire_predecessors(slot, position, &fate);
        }

        let Fate::Replace { reason, .. } = fate else {
            return self.advance(name, slot, position);
        };
        let task = &slot.tasks[position];
        match reason {
            _ if original.is_some() => self.withdraw(slot, position, reason),
            Reason::FailedGuard(_) => {
                self.observations
                    .note_update_failure(self.desired.update, task.id);
                self.withdraw(slot, position, reason);
            }
            // The restart policy and the update each have a pace, at which they call `replace`.
            Reason::Exited | Reason::Failed(_) => self.restart(name, slot, position, reason),
            Reason::Outdated => self.advance(name, slot, position),
            _ if is_staged(task) => self.withdraw(slot, position, reason),
            _ => {
                slot.tasks[position].note.clear();
                self.replace(name, slot, self.stops_first(slot));
            }
        }
    }

    /// Stops the tasks of a slot while a deployment holds its service. The slot stays, and remembers its data.
    pub(super) fn hold_slot(&mut self, slot: &mut Slot) {
        self.data().remember_home(slot);
        // Even a task without a node stays in the history. Otherwise a failed predecessor would finish the slot.
        for position in current_positions(slot, 0) {
            self.stop(slot, position, Reason::Held);
        }
    }

    /// Tells a task to stop. If its node has not reported the task yet, its resources are free at once.
    pub(super) fn stop(&mut self, slot: &mut Slot, position: usize, reason: Reason) {
        let task = &slot.tasks[position];
        self.release_resources(slot, task);

        // A slot whose last task has ended counts as finished, but this one needs a task once the reason is gone.
        let last_seen = if matches!(reason, Reason::NodeExcluded | Reason::Held) {
            None
        } else {
            self.state(task)
        };
        self.stopped
            .push(slot::stop(slot, position, last_seen, reason));
    }

    /// Stops the older tasks of a slot for which the newest one, which is at `position` and has this `fate`, has come
    /// far enough.
    fn retire_predecessors(&mut self, slot: &mut Slot, position: usize, fate: &Fate) {
        for older in current_positions(slot, position + 1) {
            let (task, successor) = (&slot.tasks[older], &slot.tasks[position]);
            let Fate::Replace { reason, keep_until } = self.fate(task, Some(successor)) else {
                continue;
            };

            if self.stage(successor, fate) >= keep_until {
                self.stop(slot, older, reason);
            } else {
                let text = format!("{reason}; {}", keep_until.describe());
                slot.reasons.insert(task.id, text);
            }
        }
    }

    /// Begins to replace the tasks of a slot. If one of them has to end first, a later plan adds the successor.
    pub(super) fn replace(&mut self, name: SlotName, slot: &mut Slot, stops_first: bool) {
        let mut kept = 0;
        for position in current_positions(slot, 0).into_iter().rev() {
            match self.fate(&slot.tasks[position], None) {
                Fate::Replace { reason, keep_until }
                    if keep_until == Stage::Decided || kept >= PREDECESSORS_MAX =>
                {
                    self.stop(slot, position, reason);
                }
                _ => kept += 1,
            }
        }

        let has_running_task = slot.current().any(|task| self.keeps_running(task));
        if !stops_first || has_running_task || !self.is_stopping(slot) {
            self.add_task(name, slot, stops_first);
        }
    }

    /// Stops the newest task, which is at `position`, and returns the slot to an older one.
    fn withdraw(&mut self, slot: &mut Slot, position: usize, reason: Reason) {
        let next = current_positions(slot, position + 1).first().copied();
        let original = self.reinstated_task(slot, position).or(next);

        self.stop(slot, position, reason);
        if let Some(original) = original {
            reinstate(slot, original);
        }
        slot::forget_unplaced(slot);
        self.needs_another_round = true;
    }

    /// Gives a task to a slot that has none, unless the slot is finished or its last task is still stopping.
    fn fill(&mut self, name: SlotName, slot: &mut Slot) {
        // A replicated job fills only the slots that were chosen within its limit of concurrent tasks.
        let may_fill =
            !matches!(self.mode, ModeKind::ReplicatedJob { .. }) || self.fillable.contains(&name);
        if may_fill && !self.is_finished(slot) && !self.is_stopping(slot) {
            self.add_task(name, slot, !self.starts_first);
        }
    }

    /// Takes the next step for the newest task, which stays for now: places it, or starts it if it was staged.
    fn advance(&mut self, name: SlotName, slot: &mut Slot, position: usize) {
        let task = &slot.tasks[position];
        if task.node.is_none() {
            if self.starts_first || !self.is_stopping(slot) {
                let stops_first = is_staged(task) || self.stops_first(slot);
                self.place_task(name, slot, position, stops_first);
            }
            return;
        }

        if self.state(task) == Some(TaskState::Running) && self.desired.matches(task) {
            // The desired version runs, which resets the slot's backoff after rejections.
            self.observations.rejections.remove(&name);
        }
        let may_start = is_staged(task) && !self.has_other_live_task(slot, position);
        slot.tasks[position].note = self.node_wait_note(task).unwrap_or_default();
        if !may_start {
            return;
        }

        match self.last_writes(name, slot, position) {
            LastWrites::None => {
                slot.tasks[position].desired = TaskState::Running;
                self.needs_another_round = true;
            }
            LastWrites::Unknown => {}
            LastWrites::LeftBehind => self.withdraw(slot, position, Reason::Cancelled),
        }
    }

    /// Adds a new task to a slot. With `stops_first` it starts only after the slot's other tasks have ended.
    fn add_task(&mut self, name: SlotName, slot: &mut Slot, stops_first: bool) {
        if self.node_takes_no_tasks(name) {
            return;
        }

        let task = SlotTask {
            id: (self.ids)(),
            node: None,
            desired: TaskState::Running,
            created: self.input.now.wall,
            index: self.desired.index,
            template: self.desired.template.clone().into(),
            ports: self.desired.ports.clone(),
            note: String::new(),
            last_seen: None,
            generic: GenericResources::default(),
        };
        slot.tasks.insert(0, task);
        slot.tasks[0].desired = self.initial_desired_state(slot, 0, stops_first);
        self.place_task(name, slot, 0, stops_first);
    }

    /// Looks for a node for the newest task, which is at `position`. If there is none, the task's note says why.
    fn place_task(&mut self, name: SlotName, slot: &mut Slot, position: usize, stops_first: bool) {
        // The index is updated even if only the registry credentials changed, so that the task pulls its image with the
        // current ones.
        let task = &mut slot.tasks[position];
        if !self.desired.matches(task) {
            task.template = self.desired.template.clone().into();
            task.ports.clone_from(&self.desired.ports);
        }
        task.index = self.desired.index;

        match self.place_in_order(name, slot, stops_first) {
            Ok((placed, stops_first)) => {
                let desired = self.initial_desired_state(slot, position, stops_first);
                let task = &mut slot.tasks[position];
                task.node = Some(placed.node);
                task.generic = placed.generic;
                task.desired = desired;
                task.note.clear();
            }
            Err(wait) => {
                let note = wait.to_string();
                self.note_blocked_eviction(slot, position, &note);
                slot.tasks[position].note = note;
            }
        }

        self.retire_predecessors(slot, position, &Fate::Stay);
        self.needs_another_round |= self.reinstated_task(slot, position).is_some();
    }

    /// Sets a note on the tasks that should leave their node but keep running because their successor cannot start.
    pub(super) fn note_blocked_eviction(&self, slot: &mut Slot, position: usize, why: &str) {
        for task in &mut slot.tasks[position + 1..] {
            if should_run(task)
                && let Some(eviction) = self.eviction(task)
                && self.keeps_running(task)
            {
                task.note = format!("{eviction}, but its successor cannot start: {why}");
            }
        }
    }
}

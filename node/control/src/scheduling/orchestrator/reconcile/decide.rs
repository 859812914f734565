//! Decides the [`Fate`] of a task. Nothing here changes a slot; [`super::apply`] does.
//!
//! docs/design/scheduling.md lists the same rules in the same order.

use shoal_protocol::TaskState;
use shoal_protocol::spec::data_class::Event;
use shoal_protocol::spec::{ModeKind, UpdateOrder};
use shoal_protocol::value::{Slot, SlotTask};

use super::Reconciler;
use crate::scheduling::orchestrator::fate::{Fate, Reason, Stage};
use crate::scheduling::orchestrator::is_lost;
use crate::scheduling::orchestrator::slot::{current_positions, is_staged, should_run};

impl Reconciler<'_, '_> {
    /// Returns the fate of the newest task of a slot, which is at `position`.
    pub(super) fn fate_of_newest(&self, slot: &Slot, position: usize) -> Fate {
        let task = &slot.tasks[position];
        let reason = if self.reinstated_task(slot, position).is_some() {
            self.reason_to_replace(task).unwrap_or(Reason::Cancelled)
        } else if task.node.is_none() {
            return Fate::Stay; // it gets the desired version with its node
        } else if let Some(cause) = self.canary_failure(slot, position) {
            Reason::FailedGuard(cause)
        } else {
            return self.fate(task, None);
        };

        Fate::Replace {
            reason,
            keep_until: Stage::Decided,
        }
    }

    /// Returns the fate of a task, given the newest task of its slot if that is another one.
    pub(super) fn fate(&self, task: &SlotTask, successor: Option<&SlotTask>) -> Fate {
        if successor.is_some_and(|successor| self.is_preferred(task, successor)) {
            return Fate::Stay;
        }

        let is_global = matches!(self.mode, ModeKind::Global | ModeKind::GlobalJob);
        let is_waiting = successor.is_none() && is_lost(task, self.cluster);
        let reason = match self.reason_to_replace(task) {
            // The slot of a global service belongs to its node, so its task cannot run elsewhere.
            Some(Reason::NodeLost) if is_global && !is_staged(task) => return Fate::WaitForNode,
            Some(Reason::Outdated) | None if is_waiting => return Fate::WaitForNode,
            Some(reason) => reason,
            None if successor.is_some() => Reason::Overtaken,
            None => return Fate::Stay,
        };

        let keep_until = self.keep_until(task, &reason, successor);
        Fate::Replace { reason, keep_until }
    }

    /// Returns the first reason for which a task cannot stay, whatever the other tasks of its slot do.
    pub(super) fn reason_to_replace(&self, task: &SlotTask) -> Option<Reason> {
        if self.state(task).is_some_and(TaskState::is_terminal) {
            let error = self.error_of(task);
            return Some(if error.is_empty() {
                Reason::Exited
            } else {
                Reason::Failed(error)
            });
        }
        if let Some(eviction) = self.eviction(task) {
            return Some(Reason::Evicted(eviction));
        }
        // A staged task has never run, so there is nothing to wait for.
        if self.is_abandoned(task) || (is_staged(task) && is_lost(task, self.cluster)) {
            return Some(Reason::NodeLost);
        }
        if !self.desired.matches(task) {
            return Some(Reason::Outdated);
        }
        None
    }

    /// Returns the stage that the successor of a task has to reach before the task stops.
    fn keep_until(&self, task: &SlotTask, reason: &Reason, successor: Option<&SlotTask>) -> Stage {
        match reason {
            Reason::Exited | Reason::Failed(_) => return Stage::Decided,
            Reason::NodeLost if is_staged(task) => {
                return Stage::Decided;
            }
            Reason::NodeLost if !self.may_resume(task) => return Stage::Placed,
            Reason::Evicted(_) if !self.keeps_running(task) => return Stage::Decided,
            _ => {}
        }

        let is_running = self.state(task) == Some(TaskState::Running);
        let has_guard = self.guard.is_some()
            && !self.desired.rolled_back
            && self.runs(task)
            && !self.desired.is_updated(task);
        let overlap = if !has_guard {
            Stage::Running
        } else if self.is_reserve_full() {
            Stage::Passed
        } else {
            Stage::Proven
        };

        // The order of the two tasks is fixed when the successor gets its node.
        let placed = successor.filter(|successor| successor.node.is_some());
        match placed {
            // If it was placed before the data was known, it is not staged, but its node waits for the writer.
            Some(successor) if is_staged(successor) || self.has_one_writer => Stage::Ready,
            // After a restart of its daemon, a task that serves may be reported as starting for a moment.
            _ if successor.is_some() && self.starts_first => overlap,
            _ if !is_running => Stage::Decided,
            Some(_) => overlap,
            None if *reason == Reason::NodeLost || self.may_overlap(task, reason) => overlap,
            None if self.prepares => Stage::Ready,
            None => Stage::Decided,
        }
    }

    /// Returns whether a task that is replaced for this reason may run beside its successor.
    fn may_overlap(&self, task: &SlotTask, reason: &Reason) -> bool {
        // A rollback has an order of its own.
        let is_ordered =
            *reason == Reason::Outdated && self.policy.order != UpdateOrder::StartFirst;
        self.starts_first && !is_ordered && self.data().volume_copy_target(task).is_none()
    }

    /// Returns the stage that the newest task of a slot has reached, given its fate.
    pub(super) fn stage(&self, task: &SlotTask, fate: &Fate) -> Stage {
        let is_usable = matches!(
            fate,
            Fate::Stay
                | Fate::WaitForNode
                | Fate::Replace {
                    reason: Reason::Outdated,
                    ..
                }
        );
        if !is_usable || task.node.is_none() {
            return Stage::Decided;
        }

        match self.state(task) {
            Some(TaskState::Running) if self.has_yet_to_pass(task) => Stage::Running,
            Some(TaskState::Running) if self.is_watched(task) => Stage::Passed,
            Some(TaskState::Running) => Stage::Proven,
            Some(TaskState::Ready | TaskState::Starting) => Stage::Ready,
            Some(_) | None => Stage::Placed,
        }
    }

    /// Returns the position of an older task that gets its slot back from the one at `position`.
    pub(super) fn reinstated_task(&self, slot: &Slot, position: usize) -> Option<usize> {
        let mut older = current_positions(slot, position + 1).into_iter();
        older.find(|at| self.is_preferred(&slot.tasks[*at], &slot.tasks[position]))
    }

    /// Returns whether a replacement is cancelled, because the original is the better of the two tasks.
    fn is_preferred(&self, original: &SlotTask, successor: &SlotTask) -> bool {
        if successor.node.is_none() {
            return self.reason_to_replace(original).is_none();
        }
        if self.mode.is_job() || !self.runs(original) {
            return false;
        }

        let is_current = self.desired.matches(original);
        let may_stay = self.eviction(original).is_none();
        if is_staged(successor) {
            return is_current && may_stay;
        }
        // Of two outdated tasks, a guard prefers the one that is known to work. If that is evicted, it gets another
        // successor.
        if !self.desired.matches(successor) && (is_current || self.guard.is_some()) {
            return true;
        }

        // What remains is a false alarm. An outdated original is updated again later in stop-first order; with
        // start-first, the successor already is that update.
        let is_update = !is_current && (self.starts_first || self.has_one_writer);
        may_stay && !is_update && !self.serves(successor) && self.is_report_current(original)
    }

    /// Returns whether the task of a lost node could serve again if the node has only stalled.
    fn may_resume(&self, task: &SlotTask) -> bool {
        // A node that has left gracefully has no `failed_since`, and is not expected back.
        let may_return = self
            .node_of(task)
            .is_some_and(|node| node.failed_since.is_some());
        may_return
            && !self.mode.is_job()
            && self.state(task) == Some(TaskState::Running)
            && !self.data().data_class(task).moves_on(Event::FalseAlarm)
    }

    /// Returns whether a task should run, and does run on a node that is not given up.
    pub(super) fn runs(&self, task: &SlotTask) -> bool {
        should_run(task) && self.state(task) == Some(TaskState::Running) && !self.is_abandoned(task)
    }

    /// Returns whether a task runs, and does not have to leave its node.
    pub(super) fn serves(&self, task: &SlotTask) -> bool {
        self.runs(task) && self.eviction(task).is_none()
    }

    /// Returns whether a task can continue on its node while its successor is prepared.
    pub(super) fn keeps_running(&self, task: &SlotTask) -> bool {
        if self.state(task) != Some(TaskState::Running)
            || self.is_abandoned(task)
            || self.data().is_superseded(task)
        {
            return false;
        }

        match self.data().volume_copy_target(task) {
            Some(to) if task.node == Some(to) => false, // its successor has to wait for the backup
            Some(_) => self.prepares,
            None => self.starts_first || self.prepares,
        }
    }
}

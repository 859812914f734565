//! Replaces tasks that have to leave their node or have lost it, and decides how long the old tasks keep running.

use shoal_protocol::NodeId;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{ImpairmentKind, Slot, SlotTask};

use super::{KeepUntil, Reconciler};
use crate::orchestrator::slot::current_positions;
use crate::orchestrator::template_of;
use crate::scheduler::{Refusals, Request};

impl Reconciler<'_, '_> {
    /// Returns the reason why a task has to leave its node, if there is one. A task of an older version is checked
    /// against its own template, so that an update replaces it at the update's pace.
    pub(super) fn eviction_reason(&self, task: &SlotTask) -> Option<&'static str> {
        let id = task.node?;
        let node = self.cluster.nodes.get(&id)?;

        if self.is_superseded(task) {
            return Some("its volume was superseded");
        }
        if node.is_drained() {
            return Some("its node is drained");
        }
        match self.evicting_impairment(task) {
            Some(ImpairmentKind::ShuttingDown) => return Some("its node is shutting down"),
            Some(_) => return Some("its node is unfit"),
            None => {}
        }

        if let Some(to) = self.volume_copy_target(task) {
            return Some(if to == id {
                "its volume is being backed up"
            } else {
                "its volume is being moved"
            });
        }
        let moving = self.desired.moving;
        if moving.is_some_and(|moving| moving.task == task.id) {
            return Some("its service is rebalanced");
        }

        let fits = if self.desired.matches(task) {
            self.request.matches_node(id, node)
        } else {
            template_of(task).is_none_or(|template| {
                Request::new(self.input.service, &template, &[]).matches_node(id, node)
            })
        };
        // A node that is not ready may not have reported the description that the constraints are checked against.
        if node.ready && !fits {
            return Some("its node does not satisfy the constraints any more");
        }
        None
    }

    /// Returns the node to which a rebalancing moves the running task of a slot, or why that node refuses it.
    pub(super) fn rebalance_target(&self, slot: &Slot) -> Option<Result<NodeId, String>> {
        let moving = self.desired.moving?;
        let is_moving = slot
            .current()
            .any(|task| task.id == moving.task && self.keeps_running(task));
        if !is_moving {
            return None;
        }

        match self.request.refusal(moving.to, self.cluster) {
            Some(filter) => Some(Err(Refusals::from(filter).to_string())),
            None => Some(Ok(moving.to)),
        }
    }

    /// Stops the tasks after `position` that should run and for which `should_stop` returns true.
    pub(super) fn stop_predecessors(
        &mut self,
        slot: &mut Slot,
        position: usize,
        mut should_stop: impl FnMut(&mut Self, &SlotTask) -> bool,
    ) {
        for position in current_positions(slot, position + 1) {
            let task = &mut slot.tasks[position];
            if !should_stop(self, task) {
                continue;
            }

            let state = self.state(task);
            let reason = if self.is_abandoned(task) {
                Some("its node failed")
            } else {
                self.eviction_reason(task)
            };
            task.note.clear(); // it explained why the task was still running
            self.shut_down(slot, position, state, reason.unwrap_or_default());
        }
    }

    /// Adds a new task at the head of a slot. Running tasks continue until it runs or, in stop-first order, until it is
    /// ready. If they cannot continue, they are shut down, and a later plan adds the new task once they have ended.
    pub(super) fn replace(
        &mut self,
        name: SlotName,
        slot: &mut Slot,
        reason: &str,
        until: KeepUntil,
    ) {
        let stops_first = self.stops_first(slot);
        if stops_first && !slot.current().any(|task| self.keeps_running(task)) {
            self.stop_unless_abandoned(slot);
            if self.is_stopping(slot) {
                return;
            }
        }

        self.add_task(name, slot, stops_first);
        self.stop_replaced_tasks(slot, reason, until);

        if let Some(successor) = slot.tasks.first()
            && successor.node.is_none()
        {
            let why = successor.note.clone();
            self.note_blocked_eviction(slot, 0, &why);
        }
    }

    /// Shuts down the tasks of a slot, except those whose node is lost and no longer waited for.
    fn stop_unless_abandoned(&mut self, slot: &mut Slot) {
        for position in current_positions(slot, 0) {
            let task = &slot.tasks[position];
            if !self.is_abandoned(task) {
                let state = self.state(task);
                let eviction = self.eviction_reason(task);
                self.shut_down(slot, position, state, eviction.unwrap_or_default());
            }
        }
    }

    /// Shuts down the tasks behind the new head of a slot, except those that are still needed.
    fn stop_replaced_tasks(&mut self, slot: &mut Slot, reason: &str, until: KeepUntil) {
        let has_node = slot.tasks.first().is_some_and(|task| task.node.is_some());
        let positions = current_positions(slot, 1);
        let resumable = positions
            .iter()
            .copied()
            .find(|position| self.may_resume(&slot.tasks[*position]));

        for position in positions {
            let task = &slot.tasks[position];
            let eviction = self.eviction_reason(task);

            // While its successor has no node, a lost task stays wanted, as its own node may come back first.
            let may_be_adopted = !has_node && until == KeepUntil::Placed && eviction.is_none();
            if !self.keeps_running(task) && !may_be_adopted && resumable != Some(position) {
                let state = self.state(task);
                self.shut_down(slot, position, state, eviction.unwrap_or(reason));
            }
        }
    }
}

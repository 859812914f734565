//! Makes the replacement of a stateless task reversible, because its node may only have stalled.
//!
//! The original stays wanted until its replacement runs. If its node returns before that, the original serves again and
//! the replacement is cancelled. The model is Nomad's `disconnect` block with `reconcile = "keep_original"`.

use std::time::Duration;

use shoal_protocol::TaskState;
use shoal_protocol::spec::data_class::Event;
use shoal_protocol::value::{Slot, SlotTask};

use super::Reconciler;
use crate::orchestrator::slot::{current_positions, is_held_back, reinstate};

/// Time for which a node has to be back before its reports count. Until then they may be from before a reboot.
const REPORTS_TRUSTED_AFTER: Duration = Duration::from_secs(2);

impl Reconciler<'_, '_> {
    /// Returns whether a task of a lost node stays wanted while its replacement starts.
    pub(super) fn may_resume(&self, task: &SlotTask) -> bool {
        let Some(node) = task.node else {
            return false;
        };
        // A node that has left gracefully has no `failed_since`, and is not expected back.
        let may_return = self
            .cluster
            .nodes
            .get(&node)
            .is_some_and(|node| node.failed_since.is_some());
        if !may_return || self.mode.is_job() || self.state(task) != Some(TaskState::Running) {
            return false;
        }

        self.eviction_reason(task).is_none() && !self.data_class(task).moves_on(Event::FalseAlarm)
    }

    /// Cancels the replacement at `position` if it does not serve yet and the original does. Returns whether it did.
    pub(super) fn resume_original(&mut self, slot: &mut Slot, position: usize) -> bool {
        let replacement = &slot.tasks[position];
        // A held-back task is a planned successor, whose predecessor is meant to keep serving for now.
        if self.mode.is_job() || is_held_back(replacement) || self.serves(replacement) {
            return false;
        }

        let older = current_positions(slot, position + 1);
        let Some(original) = older
            .into_iter()
            .find(|at| self.can_take_back(&slot.tasks[*at]))
        else {
            self.stop_originals_that_ended(slot, position);
            return false;
        };

        tracing::info!(
            original = %slot.tasks[original].id.short(),
            replacement = %slot.tasks[position].id.short(),
            "cancelling a replacement, as the original task serves again"
        );
        let state = self.state(&slot.tasks[position]);
        let note = match state {
            Some(TaskState::Failed) => self.error_of(&slot.tasks[position]),
            _ => "cancelled: the original task serves again".to_owned(),
        };

        self.shut_down(slot, position, state, &note);
        reinstate(slot, original);
        self.needs_another_round = true;
        true
    }

    /// Returns whether a replaced task serves and may keep its slot. If the node has only just returned, schedules
    /// another plan instead.
    fn can_take_back(&mut self, task: &SlotTask) -> bool {
        // A task of an older version is updated again later, in stop-first order. With start-first, the replacement
        // already is that update.
        let is_wanted = self.desired.matches(task) || !(self.starts_first || self.has_one_writer);
        if !is_wanted || !self.serves(task) {
            return false;
        }

        let node = task.node.and_then(|node| self.cluster.nodes.get(&node));
        let Some(node) = node.filter(|node| node.ready && !node.suspect) else {
            return false;
        };

        if let Some(since) = node.alive_since
            && self.input.now.time < since + REPORTS_TRUSTED_AFTER
        {
            self.wake_at(since + REPORTS_TRUSTED_AFTER);
            return false;
        }
        true
    }

    /// Shuts down the originals whose node has returned without them, so that they do not start beside the replacement.
    fn stop_originals_that_ended(&mut self, slot: &mut Slot, position: usize) {
        if self.starts_first || self.has_one_writer {
            return;
        }
        self.stop_predecessors(slot, position, |reconciler, task| {
            reconciler.state(task) != Some(TaskState::Running)
        });
    }
}

//! Applies a service's node loss policy: how long it waits for a lost node before it reschedules the node's tasks.
//!
//! While a node is waited for, its tasks count as running, so nothing is started in their place.

use shoal_protocol::Time;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::value::{Slot, SlotTask};

use super::Reconciler;
use crate::scheduling::orchestrator::data_placement::NEVER;
use crate::scheduling::orchestrator::{REPORTS_TRUSTED_AFTER, has_ended, is_lost};

impl Reconciler<'_, '_> {
    /// Returns whether the report on a task shows what it does now. If its node has only just returned, schedules
    /// another plan.
    pub(super) fn is_report_current(&self, task: &SlotTask) -> bool {
        let Some(node) = self.node_of(task) else {
            return false;
        };
        node.ready
            && !node.suspect
            && node
                .alive_since
                .is_none_or(|since| self.is_due(since + REPORTS_TRUSTED_AFTER))
    }

    /// Returns whether the node of a task is lost and no longer waited for.
    pub(super) fn is_abandoned(&self, task: &SlotTask) -> bool {
        is_lost(task, self.cluster) && self.task_wait_deadline(task).is_none()
    }

    /// Returns whether a task has no container whose end has to be waited for.
    pub(super) fn runs_nowhere(&self, task: &SlotTask) -> bool {
        task.node.is_none()
            || self.is_abandoned(task)
            || has_ended(task, &self.input)
            || self.is_written_off(task)
    }

    /// Returns the time until which the service waits for the lost node of a task; `None` if it does not wait for it.
    fn task_wait_deadline(&self, task: &SlotTask) -> Option<Time> {
        // The node's return would not help if the user has moved the service, or the data is now on another node.
        if !is_lost(task, self.cluster)
            || self.data().is_requested_elsewhere(task)
            || self.data().is_superseded(task)
        {
            return None;
        }
        if self.is_started_migration(task) {
            return Some(NEVER);
        }
        self.data()
            .node_wait_deadline(task.node?, self.data().data_class(task))
    }

    /// Returns whether an update has to skip a slot, because the slot's task may return with its node.
    pub(super) fn waits_for_node(&self, slot: &Slot) -> bool {
        slot.tasks
            .iter()
            .any(|task| !has_ended(task, &self.input) && self.task_wait_deadline(task).is_some())
    }

    /// Schedules another plan for the time at which the wait for a lost node ends.
    pub(super) fn schedule_wait_deadline(&self) {
        let tasks = self.input.slots.values().flat_map(|slot| slot.tasks.iter());
        // A task without a node may wait for the home of its slot.
        let homes = self.input.slots.values().filter_map(|slot| slot.home);
        let next = tasks
            .filter_map(|task| self.task_wait_deadline(task))
            .chain(homes.filter_map(|home| self.data().node_wait_deadline(home, DataClass::Local)))
            .min()
            .filter(|until| *until < NEVER);
        if let Some(until) = next {
            self.wake_at(until);
        }
    }

    /// Returns the note to show for a task whose lost node is waited for.
    pub(super) fn node_wait_note(&self, task: &SlotTask) -> Option<String> {
        let until = self.data().deadline(self.task_wait_deadline(task)?);
        if self.is_started_migration(task) {
            return Some("its node is lost, so its outcome is unknown; it runs again with the next deployment".to_owned());
        }

        // If the service is pinned to a node that it cannot use, that reason tells the user more.
        if let Some(pin) = &self.input.sharers.pin
            && let Err(outage) = &pin.node
        {
            return Some(outage.clone());
        }
        Some(format!("waiting for its node until {until}"))
    }
}

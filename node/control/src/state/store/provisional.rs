//! Shows provisional tasks in their slots, so that routes, names and the API need not know of them.
//!
//! Which of the reported tasks count depends on the health of nodes, so the store's owner decides that: see
//! [`crate::scheduling::provisional`]. They are never part of a slot's record, nor of the digests.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::record::SlotName;
use shoal_protocol::value::{ProvisionalTask, Slot, SlotTask};
use shoal_protocol::{Key, NodeId, ServiceId, TaskId, TaskState};

use super::Store;

/// A provisional task with its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvisionalEntry {
    /// Identifier of the task.
    pub id: TaskId,
    /// The node that reports it.
    pub node: NodeId,
    /// The task as it is reported.
    pub task: ProvisionalTask,
}

/// The provisional tasks of each slot; those of one node with the oldest first.
pub type ProvisionalSlots = BTreeMap<(ServiceId, SlotName), Vec<ProvisionalEntry>>;

/// The provisional tasks that nodes report, and those of them that count.
#[derive(Debug, Clone, Default)]
pub(super) struct Provisional {
    /// The IDs of all provisional tasks that each node reports, in the order of its report.
    reported: BTreeMap<NodeId, Vec<TaskId>>,
    counted: ProvisionalSlots,
    /// The slots that have counted provisional tasks, with those tasks in front.
    slots: BTreeMap<(ServiceId, SlotName), Slot>,
}

impl Provisional {
    pub(super) fn is_reported(&self, node: NodeId, task: TaskId) -> bool {
        self.reported
            .get(&node)
            .is_some_and(|ids| ids.contains(&task))
    }

    pub(super) fn slot(&self, service: ServiceId, name: SlotName) -> Option<&Slot> {
        self.slots.get(&(service, name))
    }
}

impl Store {
    /// Returns whether any node reports a provisional task, or any still counts.
    pub fn has_provisional_tasks(&self) -> bool {
        !self.provisional.reported.is_empty() || !self.provisional.counted.is_empty()
    }

    /// Returns the provisional tasks that members report, whether they count or not.
    pub fn reported_provisional_tasks(&self) -> impl Iterator<Item = ProvisionalEntry> {
        let members = self
            .provisional
            .reported
            .iter()
            .filter(|(node, _)| self.is_listed(**node));
        members.flat_map(|(&node, ids)| {
            let tasks = self.reported_tasks(node);
            ids.iter()
                .zip(tasks)
                .map(move |(&id, task)| ProvisionalEntry {
                    id,
                    node,
                    task: task.clone(),
                })
        })
    }

    /// Returns the provisional tasks that count in a slot.
    pub fn provisional_in_slot(&self, service: ServiceId, name: SlotName) -> &[ProvisionalEntry] {
        self.provisional
            .counted
            .get(&(service, name))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns whether a task of a slot is provisional.
    pub fn is_provisional(&self, service: ServiceId, name: SlotName, task: TaskId) -> bool {
        self.provisional_in_slot(service, name)
            .iter()
            .any(|provisional| provisional.id == task)
    }

    /// Replaces the provisional tasks that count. Their slots are then reported as changed.
    pub fn set_provisional_tasks(&mut self, counted: ProvisionalSlots) {
        let before = std::mem::replace(&mut self.provisional.counted, counted);
        let after = &self.provisional.counted;
        let places = before.keys().chain(after.keys());
        let changed: BTreeSet<(ServiceId, SlotName)> = places
            .filter(|place| before.get(place) != after.get(place))
            .copied()
            .collect();

        for (service, name) in changed {
            self.show_provisional_tasks(service, name);
            self.dirty.insert(Key::Slot(service, name));
        }
    }

    /// Returns the provisional tasks that count on a node.
    pub(super) fn provisional_tasks_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (ServiceId, SlotName, &SlotTask)> {
        let reported = self.provisional.reported.get(&node).into_iter().flatten();
        let tasks = self.reported_tasks(node);
        reported.zip(tasks).filter_map(|(id, task)| {
            let slot = self.slot(task.service, task.slot)?;
            let shown = slot.tasks.iter().find(|shown| shown.id == *id)?;
            self.is_provisional(task.service, task.slot, *id)
                .then_some((task.service, task.slot, shown))
        })
    }

    /// Returns the provisional tasks that a node reports, in the order of its report.
    fn reported_tasks(&self, node: NodeId) -> impl Iterator<Item = &ProvisionalTask> {
        self.provisional_tasks(node)
            .into_iter()
            .flat_map(|report| &report.tasks)
    }

    /// Updates the indices after a node's report of its provisional tasks has changed.
    pub(super) fn reindex_provisional_tasks(&mut self, node: NodeId) {
        let after: Vec<TaskId> = self
            .reported_tasks(node)
            .map(|task| task.id(node))
            .collect();
        let before = if after.is_empty() {
            self.provisional.reported.remove(&node)
        } else {
            self.provisional.reported.insert(node, after.clone())
        };

        // The report of a provisional task counts only while its node lists that task.
        for task in before.into_iter().flatten().chain(after) {
            self.update_digests(Key::TaskStatus(node, task));
        }
    }

    /// Builds the slot that readers see, after its record or its provisional tasks have changed.
    pub(super) fn show_provisional_tasks(&mut self, service: ServiceId, name: SlotName) {
        let place = (service, name);
        self.provisional.slots.remove(&place);
        let Some(mut provisional_tasks) = self.provisional.counted.remove(&place) else {
            return;
        };
        let Some(mut slot) = self.written_slot(service, name).cloned() else {
            return;
        };

        // A provisional task that was adopted is an ordinary task.
        provisional_tasks.retain(|provisional| {
            !has_task(&slot, provisional.id) && has_task(&slot, provisional.task.replaces)
        });
        for provisional in &provisional_tasks {
            provisional.insert_into(&mut slot);
        }

        if !provisional_tasks.is_empty() {
            self.provisional.counted.insert(place, provisional_tasks);
            self.provisional.slots.insert(place, slot);
        }
    }
}

impl ProvisionalEntry {
    /// Puts the task at the head of a slot that has the task which it replaces. If that is on the same node, it must
    /// no longer start.
    pub fn insert_into(&self, slot: &mut Slot) {
        let Some(replaced) = slot
            .tasks
            .iter_mut()
            .find(|task| task.id == self.task.replaces)
        else {
            return;
        };
        if replaced.node == Some(self.node) {
            replaced.desired = replaced.desired.max(TaskState::Shutdown);
        }

        let task = SlotTask {
            id: self.id,
            node: Some(self.node),
            desired: self.task.desired,
            created: self.task.created,
            note: String::new(),
            last_seen: None,
            generic: self.task.generic.clone(),
            ..replaced.clone()
        };
        slot.tasks.insert(0, task);
    }
}

fn has_task(slot: &Slot, id: TaskId) -> bool {
    slot.tasks.iter().any(|task| task.id == id)
}

//! Events that say why a task waits, is being replaced or was stopped.

use std::collections::BTreeMap;

use shoal_control::state::store::Store;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{ServiceId, TaskId, TaskState, WallTime};

use super::message::TASK;
use super::{Event, Scope};

/// The action and the reason of the last event of each task that has a reason.
type Decisions = BTreeMap<TaskId, (&'static str, String)>;

/// What has been reported about the tasks of each slot.
#[derive(Debug, Default)]
pub struct TaskEvents {
    reported: BTreeMap<(ServiceId, SlotName), Decisions>,
}

impl TaskEvents {
    /// Starts from the current state, without events for it.
    pub fn new(store: &Store) -> Self {
        let slots = store.all_slots();
        Self {
            reported: slots
                .map(|(service, name, slot)| ((service, name), decisions(slot)))
                .collect(),
        }
    }

    /// Returns the events for a slot that may have changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        name: SlotName,
        store: &Store,
        now: WallTime,
    ) -> Vec<Event> {
        let before = self.reported.remove(&(service, name)).unwrap_or_default();
        let (Some(slot), Some(spec)) = (store.slot(service, name), store.service_spec(service))
        else {
            return Vec::new();
        };

        let after = decisions(slot);
        let mut events = Vec::new();
        for task in slot.tasks.iter().rev() {
            let Some(decision) = after.get(&task.id) else {
                continue;
            };
            if before.get(&task.id) == Some(decision) {
                continue;
            }

            let (action, reason) = decision.clone();
            let mut attributes = BTreeMap::from([
                ("name".to_owned(), format!("{}.{name}", spec.name)),
                ("service".to_owned(), spec.name.clone()),
                ("reason".to_owned(), reason),
            ]);
            attributes.extend(
                task.node
                    .map(|node| ("node".to_owned(), store.hostname_or_id(node))),
            );
            events.push(Event {
                kind: TASK,
                action,
                id: task.id.to_string(),
                attributes,
                scope: Scope::Swarm,
                time: now,
            });
        }

        self.reported.insert((service, name), after);
        events
    }
}

fn decisions(slot: &Slot) -> Decisions {
    let mut decisions = Decisions::new();
    for task in &slot.tasks {
        let reason = slot.reason(task);
        if !reason.is_empty() {
            decisions.insert(task.id, (action(slot, task), reason.to_owned()));
        }
    }
    decisions
}

fn action(slot: &Slot, task: &SlotTask) -> &'static str {
    if task.desired > TaskState::Running {
        "stop"
    } else if slot
        .current()
        .next()
        .is_some_and(|newest| newest.id == task.id)
    {
        "wait"
    } else {
        "replace"
    }
}

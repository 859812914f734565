//! Writes the records of a shard, stamped with the epoch of its lease as a fencing token.

use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::{Slot, Value};
use shoal_protocol::{Key, ServiceId, Stamp};
use tracing::debug;

use super::shared_templates;
use crate::core::leadership::Leadership;
use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::scheduling::orchestrator::Plan;
use crate::state::store::Store;

/// Write access to one shard in one term of its lease.
pub(crate) struct ShardWriter<'a> {
    lease: LeaseId,
    epoch: u64,
    leadership: &'a mut Leadership,
    replica: &'a mut Replica,
}

impl<'a> ShardWriter<'a> {
    /// The caller must have checked that this node holds `lease` in `epoch`.
    pub(crate) fn new(
        lease: LeaseId,
        epoch: u64,
        leadership: &'a mut Leadership,
        replica: &'a mut Replica,
    ) -> Self {
        Self {
            lease,
            epoch,
            leadership,
            replica,
        }
    }

    /// Writes a value, or a tombstone for `None`.
    pub(crate) fn write(&mut self, key: Key, value: Option<Value>, outbox: &mut Outbox) {
        let stamp = self
            .leadership
            .next_stamp(self.lease, self.epoch, self.replica.store());
        let value = match (key, value) {
            (Key::Slot(service, _), Some(Value::Slot(slot))) => {
                let slot = self.write_templates(service, key, stamp, slot, outbox);
                Some(Value::Slot(slot))
            }
            (_, value) => value,
        };
        self.replica.write(key, stamp, value.as_ref(), outbox);
    }

    /// Writes the missing templates of a slot, if the store will accept the slot with `stamp`. Returns the slot with
    /// references to them.
    fn write_templates(
        &mut self,
        service: ServiceId,
        key: Key,
        stamp: Stamp,
        slot: Slot,
        outbox: &mut Outbox,
    ) -> Slot {
        let store = self.replica.store();
        let (slot, missing) = shared_templates::share(store, service, slot, stamp);
        if !missing.is_empty() && self.would_accept(key, stamp, &slot) {
            for (template, json) in missing {
                self.write(template, Some(Value::Template(json)), outbox);
            }
        }
        slot
    }

    /// Returns whether the store would accept a slot: it is valid, and `stamp` is newer than the stored one.
    fn would_accept(&self, key: Key, stamp: Stamp, slot: &Slot) -> bool {
        let value = Value::Slot(slot.clone());
        let is_valid = Store::seal(key, stamp, self.replica.me(), Some(&value)).is_ok();
        is_valid && self.replica.store().stamp(&key) < Some(stamp)
    }

    /// Writes the changes of a plan. Returns the number of records written.
    pub(super) fn write_plan(
        &mut self,
        service: ServiceId,
        plan: Plan,
        outbox: &mut Outbox,
    ) -> usize {
        let mut writes = plan.slots.len() + usize::from(plan.progress.is_some());

        // The progress comes first: the holder of the catalog lease must not see an update's tasks without the update.
        if let Some(progress) = plan.progress {
            self.write(
                Key::Progress(service),
                progress.map(Value::Progress),
                outbox,
            );
        }

        for (name, slot) in plan.slots {
            for task in slot.iter().flat_map(|slot| &slot.tasks) {
                let node = task.node.map(|node| node.to_string());
                debug!(
                    service = %service.short(),
                    slot = %name,
                    task = %task.id.short(),
                    node,
                    desired = ?task.desired,
                    note = task.note,
                    "planned"
                );
            }
            self.write(Key::Slot(service, name), slot.map(Value::Slot), outbox);
        }

        // Records of earlier holders are rewritten under this epoch. An earlier holder may have written more while it
        // was partitioned, with higher sequence numbers than the records that reached other nodes.
        for (key, value) in inherited(self.replica.store(), service, self.epoch) {
            self.write(key, Some(value), outbox);
            writes += 1;
        }
        writes
    }
}

/// Returns the slots and the update progress of a service that earlier holders wrote.
fn inherited(store: &Store, service: ServiceId, epoch: u64) -> Vec<(Key, Value)> {
    let mut inherited = Vec::new();
    for (name, slot) in store.written_slots(service) {
        let key = Key::Slot(service, name);
        if is_written_before(store, &key, epoch) {
            inherited.push((key, Value::Slot(slot.clone())));
        }
    }

    let key = Key::Progress(service);
    if let Some(progress) = store.progress(service)
        && is_written_before(store, &key, epoch)
    {
        inherited.push((key, Value::Progress(progress.clone())));
    }
    inherited
}

fn is_written_before(store: &Store, key: &Key, epoch: u64) -> bool {
    store.stamp(key).is_some_and(|stamp| stamp.epoch < epoch)
}

//! Finds records that were removed so long ago that even their tombstones are gone, on a node whose disk is an earlier
//! copy.
//!
//! Who has every write of the catalog up to some position, and no record of a key, knows that nothing from before that
//! position is left of it: the record was removed, and its tombstone collected. So such a node does not take the record
//! again, and a node that has it drops it once a manager like this lists its records without it.
//!
//! Slots are not in the catalog. But their tasks tell how old their service is, so the holder of their shard knows when
//! that is gone.

use shoal_protocol::catalog::Position;
use shoal_protocol::message::Summary;
use shoal_protocol::record::SlotName;
use shoal_protocol::token::Role;
use shoal_protocol::value::Slot;
use shoal_protocol::{Key, ServiceId, Stamp};

use super::{Outbox, Replica, remove};
use crate::core::is_catalog;
use crate::store::SUMMARIES_MAX;

impl Replica {
    /// Returns whether a record is gone for good although another node has it.
    pub(super) fn is_collected(&self, key: &Key, stamp: Stamp) -> bool {
        is_covered(key, stamp, self.applied()) && self.store.stamp(key).is_none()
    }

    /// Returns whether a service that has slots is gone for good.
    pub(crate) fn is_service_gone(&self, service: ServiceId) -> bool {
        let key = Key::Service(service);
        let applied = self.applied();
        let is_known = |(_, slot): (SlotName, &Slot)| slot.tasks.iter().all(|task| task.index <= applied.index);
        self.store.is_removed(&key)
            || self.store.stamp(&key).is_none()
                && applied.stamp.lineage == self.store.lineage_id()
                && self.store.slots(service).all(is_known)
    }

    /// Handles what is gone for good when another node, which has this role and every write up to `applied`, lists its
    /// records in some buckets: leaves out what only that node still has, and drops what only this one has.
    pub(crate) fn drop_collected(
        &mut self,
        (role, applied): (Role, Position),
        buckets: &[u16],
        records: &mut Vec<Summary>,
        outbox: &mut Outbox,
    ) {
        // A list that is this long may have been cut short.
        if role == Role::Manager && records.len() < SUMMARIES_MAX {
            let only_here =
                self.store.excess(buckets, records, |_| false).into_iter().filter(|(_, (_, theirs))| theirs.is_none());
            let is_gone = |key: &Key| self.store.stamp(key).is_some_and(|stamp| is_covered(key, stamp, applied));
            let gone: Vec<Key> = only_here.map(|(key, _)| key).filter(is_gone).collect();
            gone.iter().for_each(|key| self.store.forget(key));
            remove(gone, outbox);
        }
        records.retain(|record| !self.is_collected(&record.key, record.stamp));
    }
}

/// Returns whether a state that is complete up to `applied` has this record or something newer, unless that was
/// collected.
fn is_covered(key: &Key, stamp: Stamp, applied: Position) -> bool {
    is_catalog(key) && key.is_collectable() && stamp.lineage == applied.stamp.lineage && stamp <= applied.stamp
}

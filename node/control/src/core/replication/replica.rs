//! The local replica of the state. It queues every change for the disk, and local writes for other nodes too.

use std::collections::BTreeSet;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::catalog::{HistoryReport, Position, Proposal};
use shoal_protocol::peer::message::{AppendError, Summary, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now, ServiceId, Stamp};
use tracing::debug;

use crate::core::boot::Boot;
use crate::core::catalog::disk_full;
use crate::core::diagnostics::RefusedValues;
use crate::core::event::{PersistBatch, SpaceNeeded};
use crate::core::outbox::{AfterPersist, Outbox};
use crate::faults::{Fault, Faults};
use crate::state::catalog::History;
use crate::state::stale_state::collected_records;
use crate::state::stale_state::lineage_switch::{self, LineageCheck, LineageSwitch};
use crate::state::stale_state::rejected_records::RejectedRecords;
use crate::state::store::key_kinds::lease_of;
use crate::state::store::{Merged, ProvisionalSlots, PutError, Store, authorize};

/// The replicated state, with this node's position in the history of the catalog.
#[derive(Debug)]
pub(crate) struct Replica {
    me: NodeId,
    store: Store,
    history: History,
    lineage: LineageSwitch,
    rejected: RejectedRecords,
    refused: RefusedValues,
    faults: Faults,
}

impl Replica {
    /// Builds the state from what was on disk.
    pub(crate) fn new(boot: &Boot) -> Self {
        let mut store = Store::new();
        for record in &boot.records {
            // Records were checked before they were written. Those of a newer version are kept, even if this version
            // cannot read them.
            store.merge(record);
        }
        // Records that were loaded from the disk are not changes.
        store.take_dirty();

        Self {
            me: boot.me,
            store,
            history: History::new(boot.catalog.clone().unwrap_or_default()),
            lineage: LineageSwitch::new(boot.lost_changes.clone()),
            rejected: RejectedRecords::default(),
            refused: RefusedValues::default(),
            faults: boot.faults,
        }
    }

    /// Returns the ID of this node.
    pub(crate) fn me(&self) -> NodeId {
        self.me
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    #[cfg(test)]
    pub(crate) fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    /// Returns this node's position in the history of the catalog.
    pub(crate) fn report(&self) -> &HistoryReport {
        self.history.report()
    }

    /// Returns the position up to which this node has every write of the catalog.
    pub(crate) fn applied(&self) -> Position {
        self.history.applied()
    }

    /// Replaces the provisional tasks that count.
    pub(crate) fn set_provisional_tasks(&mut self, counted: ProvisionalSlots) {
        self.store.set_provisional_tasks(counted);
    }

    /// Returns the keys of records that have changed since the last call.
    pub(crate) fn take_changes(&mut self) -> BTreeSet<Key> {
        self.store.take_dirty()
    }

    /// Writes a value of this node, and queues the record for other nodes and the disk.
    pub(crate) fn write(
        &mut self,
        key: Key,
        stamp: Stamp,
        value: Option<&Value>,
        outbox: &mut Outbox,
    ) {
        match self.store.put(key, stamp, self.me, value) {
            Ok(record) => {
                self.refused.written(&key);
                outbox.queue_for_disk(record.clone());
                outbox.queue_broadcast(record);
            }
            // Another node has written a newer value than this node knew of. That value stays.
            Err(PutError::Superseded { .. }) => {}
            // The old value stays. Usually the new one is too large for a record.
            Err(error @ (PutError::Value(_) | PutError::Codec(_) | PutError::Record(_))) => {
                let notice = self
                    .refused
                    .record_refusal(key, error.to_string(), &self.store);
                outbox.telemetry.notices.extend(notice);
            }
        }
    }

    /// Returns a warning for each value that this node failed to write.
    pub(crate) fn refused_values(&self) -> impl Iterator<Item = String> {
        self.refused.describe(&self.store)
    }

    /// Adds a value that all nodes write identically, with the same `author`. Returns the record if it is new.
    pub(crate) fn put_deterministic(
        &mut self,
        key: Key,
        stamp: Stamp,
        author: NodeId,
        value: &Value,
        outbox: &mut Outbox,
    ) -> Option<Record> {
        let record = self.store.put(key, stamp, author, Some(value)).ok()?;
        outbox.queue_for_disk(record.clone());
        Some(record)
    }

    /// Returns whether a record was written by a lease holder that was replaced, as far as this node knows.
    pub(crate) fn is_fenced(&self, record: &Record) -> bool {
        if self.faults.has(Fault::NoFencing) {
            return false;
        }
        let Some(lease) = lease_of(&record.key) else {
            return false;
        };

        let lineage = record.stamp.lineage;
        let epoch = record.stamp.epoch;
        self.store
            .claim(lease)
            .is_some_and(|(stamp, _)| (lineage, epoch) < (stamp.lineage, stamp.epoch))
    }

    /// Merges a record from the node `from`, which has `role`, if that node may send it. Returns whether the state
    /// changed.
    pub(crate) fn receive(
        &mut self,
        record: &Record,
        from: NodeId,
        role: Role,
        outbox: &mut Outbox,
    ) -> bool {
        let key = record.key;
        if authorize(record, from, role).is_err()
            || !self.accept_lineage(record, outbox)
            || collected_records::is_collected(&self.store, self.applied(), &key, record.stamp)
        {
            return false;
        }

        // If this node has abandoned its own version of the record, a manager's version wins even with a lower stamp.
        let is_replaced = role == Role::Manager && self.rejected.take_abandoned(&key);
        let merged = if is_replaced {
            self.store.replace(record)
        } else {
            self.store.merge(record)
        };

        match merged {
            Merged::New { .. } => {
                if key.is_durable()
                    && let Some(record) = self.store.record(&key)
                {
                    outbox.queue_for_disk(record);
                }
                true
            }
            Merged::Known | Merged::Stale | Merged::Refused(_) => false,
        }
    }

    /// Adds the records of a decided write of the catalog.
    pub(crate) fn apply(
        &mut self,
        after: Position,
        at: Position,
        records: Vec<Record>,
        outbox: &mut Outbox,
    ) {
        for record in records {
            self.apply_record(record, outbox);
        }
        if self.history.decided(after, at) {
            outbox.save_report(self.history.report());
        }
    }

    fn apply_record(&mut self, record: Record, outbox: &mut Outbox) {
        if matches!(self.store.merge(&record), Merged::New { .. }) {
            outbox.queue_for_disk(record);
        }
    }

    /// Stores a proposal as a voter. Returns the disk space that it needs.
    pub(crate) fn append(
        &mut self,
        proposal: Proposal,
        outbox: &mut Outbox,
    ) -> Result<SpaceNeeded, AppendError> {
        let is_growth = proposal
            .records
            .iter()
            .any(|record| disk_full::record_needs_space(record, &self.store));

        // A proposal shows that its predecessor was decided. That is applied even if the proposal itself is refused.
        let (decided, result) = self.history.append(proposal);
        for record in decided {
            self.apply_record(record, outbox);
        }
        outbox.save_report(self.history.report());

        result?;
        // A write that adds nothing may be the one that frees space, so it has to succeed on a nearly full disk.
        if is_growth {
            Ok(SpaceNeeded::ForGrowth)
        } else {
            Ok(SpaceNeeded::Reserve)
        }
    }

    /// Adopts the proposal that the previous voters may have decided, before this node votes under a new set.
    pub(crate) fn inherit(&mut self, candidate: Option<Proposal>, outbox: &mut Outbox) {
        self.history.inherit(candidate);
        outbox.save_report(self.history.report());
    }

    /// Records that this node has every write of the catalog up to `applied`.
    pub(crate) fn caught_up(&mut self, applied: Position, outbox: &mut Outbox) {
        if self.history.caught_up(applied) {
            outbox.save_report(self.history.report());
        }
    }

    /// Requeues records that the disk failed to store, because they will not arrive again.
    pub(crate) fn requeue_for_disk(&self, keys: BTreeSet<Key>, outbox: &mut Outbox) {
        outbox.save_report(self.history.report());
        for record in keys.iter().filter_map(|key| self.store.record(key)) {
            outbox.queue_for_disk(record);
        }
    }

    /// Returns the response to the digests of another node.
    pub(crate) fn answer_digest(&mut self, buckets: &[u64]) -> SyncMessage {
        let applied = self.history.applied();
        // Equal states get a response too, because only a summary completes the peer's session.
        let empty = SyncMessage::Summary {
            buckets: Vec::new(),
            records: Vec::new(),
            more: false,
            applied,
        };
        self.store.answer_digest(buckets, applied).unwrap_or(empty)
    }

    /// Returns the response to the summary of another node's records, or `None` if the two states agree.
    pub(crate) fn answer_summary(
        &mut self,
        buckets: &[u16],
        records: &[Summary],
        from: (NodeId, Role),
    ) -> Option<SyncMessage> {
        self.store
            .answer_summary(buckets, records, from, self.rejected.abandoned())
    }

    /// Returns the records that another node wants, or `None` if there are none.
    pub(crate) fn answer_exchange(&mut self, wanted: &[Key]) -> Option<SyncMessage> {
        self.store.answer_exchange(wanted)
    }

    /// Drops records that a manager keeps rejecting: see [`RejectedRecords`].
    pub(crate) fn drop_rejected(
        &mut self,
        buckets: &[u16],
        records: &[Summary],
        is_gone: impl Fn(NodeId) -> bool,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let rejected = self
            .rejected
            .compare(&self.store, buckets, records, is_gone, now.time);
        if !rejected.is_empty() {
            debug!(
                count = rejected.len(),
                "dropping records that a manager keeps rejecting"
            );
        }

        for key in &rejected {
            self.store.forget(key);
        }
        remove_from_disk(rejected, outbox);
    }

    /// Keeps all records, because this node is a manager now.
    pub(crate) fn keep_rejected(&mut self) {
        self.rejected.clear();
    }

    /// Removes tombstones that every node has on disk, and reports of tasks without a slot.
    pub(crate) fn prune(&mut self, outbox: &mut Outbox) {
        let reports = self.store.prune_reports(self.me);
        let tombstones = self.store.collect();
        // The task reports of other nodes are never on this node's disk.
        let persisted = tombstones
            .into_iter()
            .chain(reports)
            .filter(|key| key.is_durable() || key.status_of() == Some(self.me))
            .collect();
        remove_from_disk(persisted, outbox);
    }

    /// Marks a tombstone that every node has on disk as collected.
    pub(crate) fn collect(&mut self, key: Key, stamp: Stamp, outbox: &mut Outbox) {
        if let Ok(record) = self.store.put_collected(key, stamp, self.me) {
            outbox.queue_for_disk(record.clone());
            outbox.queue_broadcast(record);
        }
    }

    /// Confirms the tombstones that a holder asks about, once they are on this node's disk.
    pub(crate) fn confirm_tombstones(
        &self,
        to: NodeId,
        asked: &[(Key, Stamp)],
        outbox: &mut Outbox,
    ) {
        let held = self.store.confirm(asked);
        if held.is_empty() {
            return;
        }

        // The records are written again even if they were written before, because the response promises that they are
        // on disk.
        let records = held
            .iter()
            .filter_map(|(key, _)| self.store.record(key))
            .collect();
        let batch = PersistBatch {
            records,
            ..PersistBatch::default()
        };
        outbox.persist(batch, AfterPersist::Tombstones { to, held });
    }

    /// Sends a node that just connected all records that only this node can write.
    pub(crate) fn send_local_records(&self, node: NodeId, outbox: &mut Outbox) {
        let node_keys = [
            Key::NodeStatus(self.me),
            Key::Demand(self.me),
            Key::provisional(self.me),
        ];
        let task_keys = self
            .store
            .reports_of(self.me)
            .map(|(task, _)| Key::TaskStatus(self.me, task));

        let keys = node_keys.into_iter().chain(task_keys);
        let records = keys.filter_map(|key| self.store.record(&key)).collect();
        outbox.send_records(node, records);
    }

    /// Returns whether a service that still has slots was removed.
    pub(crate) fn is_service_gone(&self, service: ServiceId) -> bool {
        collected_records::is_service_gone(&self.store, self.applied(), service)
    }

    /// Removes collected records from the store and from a peer's summary. The peer has `role`, and every write up to
    /// `applied`.
    pub(crate) fn drop_collected(
        &mut self,
        role: Role,
        applied: Position,
        buckets: &[u16],
        records: &mut Vec<Summary>,
        outbox: &mut Outbox,
    ) {
        let collected =
            collected_records::collected_by_peer(&self.store, role, applied, buckets, records);
        for key in &collected {
            self.store.forget(key);
        }
        remove_from_disk(collected, outbox);

        records.retain(|record| {
            !collected_records::is_collected(&self.store, self.applied(), &record.key, record.stamp)
        });
    }

    pub(crate) fn lineage_switch(&self) -> &LineageSwitch {
        &self.lineage
    }

    /// Returns whether a record's lineage is acceptable. The first record of a newer lineage starts the switch to it.
    fn accept_lineage(&mut self, record: &Record, outbox: &mut Outbox) -> bool {
        match lineage_switch::check(record, &self.store) {
            LineageCheck::Accept => true,
            LineageCheck::Reject => false,
            LineageCheck::Switch(lineage) => {
                self.lineage.begin(
                    &lineage,
                    &self.store,
                    self.history.report().pending.as_ref(),
                );
                self.history.restart();
                outbox.save_report(self.history.report());
                self.persist_lineage_switch(Vec::new(), outbox);
                true
            }
        }
    }

    /// Finishes a lineage switch, now that this node has everything that a manager had up to `applied`.
    pub(crate) fn finish_lineage_switch(
        &mut self,
        applied: Position,
        now: Now,
        outbox: &mut Outbox,
    ) {
        if let Some(removed) = self.lineage.finish(&mut self.store, applied, now) {
            self.persist_lineage_switch(removed, outbox);
        }
    }

    /// Forgets the changes that a recovery lost, once they have been reported for long enough.
    pub(crate) fn expire_lost_changes(&mut self, now: Now, outbox: &mut Outbox) {
        if self.lineage.expire(now.wall) {
            self.persist_lineage_switch(Vec::new(), outbox);
        }
    }

    fn persist_lineage_switch(&self, removed: Vec<Key>, outbox: &mut Outbox) {
        let batch = PersistBatch {
            removed,
            lost_changes: self.lineage.lost_changes().cloned(),
            ..PersistBatch::default()
        };
        outbox.persist(batch, AfterPersist::Background);
    }
}

fn remove_from_disk(removed: Vec<Key>, outbox: &mut Outbox) {
    if removed.is_empty() {
        return;
    }

    let batch = PersistBatch {
        removed,
        ..PersistBatch::default()
    };
    outbox.persist(batch, AfterPersist::Background);
}

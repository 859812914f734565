//! The outgoing queues of a node: actions for the shells, records for peers and for the disk, and telemetry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::catalog::{Ballot, HistoryReport};
use shoal_protocol::peer::lease::SetVersion;
use shoal_protocol::peer::message::{PeerMessage, RECORDS_MAX, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::{Key, NodeId, Stamp, Time};

use super::diagnostics::DiskErrors;
use super::event::{Action, PersistBatch, SpaceNeeded};
use super::telemetry::{Notice, TelemetryBatch};
use crate::state::store::key_kinds::is_catalog;

/// Upper bound on the bytes of record bodies in one message. Further records go into further messages.
const DELTA_BYTES_MAX: usize = 256 * 1024;

/// Longest time for which status records are collected before they are sent to workers.
pub(super) const STATUS_BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Upper bound on the bytes of records that one batch may put into the disk's reserve.
const RESERVE_BYTES_MAX: usize = 256 * 1024;

/// Upper bound on the bytes of slots that may go into the reserve once per [`RETRY_AFTER`].
const RESERVE_SLOT_BYTES_MAX: usize = 64 * 1024;

/// Backoff after a failed disk write.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The continuation of a batch: the work to resume when it is on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AfterPersist {
    /// Records that arrived from other nodes. Nothing waits for them.
    Background,
    /// Slots that the disk refused with other records, and may accept into its reserve. Nothing waits for them.
    Slots,
    /// Lease state. The number is the token of [`crate::lease::Action::Persist`].
    Leases(u64),
    /// A proposal that a holder asked this voter to store.
    Append {
        /// The holder that asked, possibly this node.
        to: NodeId,
        /// The version of the voter set under which this voter stored the proposal.
        voters: SetVersion,
        /// The ballot of the proposal.
        ballot: Ballot,
    },
    /// Everything that this node has to have before it votes under a new set.
    Vote {
        /// The version of that set.
        version: SetVersion,
    },
    /// The incarnation for this node's next records.
    Incarnation(u64),
    /// Tombstones that a holder wants to collect.
    Tombstones {
        /// The holder that asked.
        to: NodeId,
        /// The tombstones that are on this node's disk once this batch is.
        held: Vec<(Key, Stamp)>,
    },
}

/// A batch that the disk has neither stored nor refused yet.
#[derive(Debug)]
struct InFlightBatch {
    after: AfterPersist,
    /// The keys of its records, which are written again if the batch fails.
    keys: BTreeSet<Key>,
    /// Its records of the catalog. A report that covers them must not reach the disk without them.
    catalog: Vec<Record>,
}

/// All queues, and the batches that are on their way to the disk.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    actions: VecDeque<Action>,
    deltas: Vec<Record>,
    status: BTreeMap<Key, Record>,
    status_due: Option<Time>,
    unsaved: BTreeMap<Key, Record>,
    /// This node's position in the catalog's history, if it changed.
    unsaved_report: Option<HistoryReport>,
    in_flight: BTreeMap<u64, InFlightBatch>,
    last_token: u64,
    is_background_in_flight: bool,
    /// The time of the next attempt; set while the disk refuses writes.
    retry_at: Option<Time>,
    disk_errors: DiskErrors,
    /// The telemetry since the shells last took it. No decision depends on it.
    pub(super) telemetry: TelemetryBatch,
}

impl Outbox {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(super) fn pop(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(super) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.push(Action::Send {
            to,
            message,
            bulk: false,
        });
    }

    /// Sends a message to each of these nodes.
    pub(super) fn broadcast(&mut self, to: impl IntoIterator<Item = NodeId>, message: PeerMessage) {
        let to: Vec<NodeId> = to.into_iter().collect();
        if !to.is_empty() {
            self.push(Action::Broadcast { to, message });
        }
    }

    pub(super) fn send_bulk(&mut self, to: NodeId, message: PeerMessage) {
        self.push(Action::Send {
            to,
            message,
            bulk: true,
        });
    }

    /// Sends an anti-entropy message, and counts it.
    pub(super) fn send_sync(&mut self, to: NodeId, message: SyncMessage) {
        let counts = &mut self.telemetry.counts;
        match &message {
            SyncMessage::Digest(_) => counts.repairs_begun += 1,
            SyncMessage::Exchange { records, .. } | SyncMessage::Records(records) => {
                counts.repair_records_sent += records.len() as u64;
            }
            SyncMessage::Summary { .. } => {}
        }
        self.send_bulk(to, PeerMessage::Sync(message));
    }

    /// Queues a notice for logs and metrics.
    pub(super) fn notify(&mut self, notice: Notice) {
        self.telemetry.notices.push(notice);
    }

    /// Queues a record of this node for all other nodes.
    pub(super) fn queue_broadcast(&mut self, record: Record) {
        if record.key.status_of().is_some() {
            self.status.insert(record.key, record.clone());
        }
        self.deltas.push(record);
    }

    /// Sends records to one node immediately.
    pub(super) fn send_records(&mut self, to: NodeId, records: Vec<Record>) {
        for chunk in chunks(records) {
            self.send(to, PeerMessage::Delta(chunk));
        }
    }

    /// Sends records to each of these nodes immediately.
    pub(super) fn broadcast_records(&mut self, to: &[NodeId], records: Vec<Record>) {
        for chunk in chunks(records) {
            self.broadcast(to.iter().copied(), PeerMessage::Delta(chunk));
        }
    }

    /// Queues a record for the disk. Nothing waits for it.
    pub(super) fn queue_for_disk(&mut self, record: Record) {
        self.unsaved.insert(record.key, record);
    }

    /// Queues this node's position in the catalog's history for the disk.
    pub(super) fn save_report(&mut self, report: &HistoryReport) {
        self.unsaved_report = Some(report.clone());
    }

    /// Sends a batch to the disk immediately, and remembers its continuation.
    pub(super) fn persist(&mut self, mut batch: PersistBatch, after: AfterPersist) {
        // Queued records go into the same transaction. But while the disk refuses writes, leases and slots go alone, so
        // that they do not fail because of other records.
        let is_isolated = self.retry_at.is_some()
            && matches!(after, AfterPersist::Leases(_) | AfterPersist::Slots);
        if !is_isolated {
            self.add_queued(&mut batch);
        }

        let bytes: usize = batch.records.iter().map(body_bytes).sum();
        if batch.space == SpaceNeeded::Reserve && bytes > RESERVE_BYTES_MAX {
            batch.space = SpaceNeeded::ForRecords;
        }

        self.last_token += 1;
        let keys = batch.records.iter().map(|record| record.key).collect();
        let catalog = batch
            .records
            .iter()
            .filter(|record| is_catalog(&record.key))
            .cloned()
            .collect();
        let in_flight = InFlightBatch {
            after,
            keys,
            catalog,
        };
        self.in_flight.insert(self.last_token, in_flight);

        self.push(Action::Persist {
            token: self.last_token,
            batch: Box::new(batch),
        });
    }

    /// Moves the queued catalog position and records into a batch. A batch for the reserve gets only catalog records.
    fn add_queued(&mut self, batch: &mut PersistBatch) {
        batch.catalog = self.unsaved_report.take();

        // The position must not reach the disk without the records that it covers, and their batches may still fail.
        let mut records = BTreeMap::new();
        if batch.catalog.is_some() {
            let unconfirmed = self.in_flight.values().flat_map(|batch| &batch.catalog);
            records.extend(unconfirmed.map(|record| (record.key, record.clone())));
        }

        let uses_reserve = batch.space == SpaceNeeded::Reserve;
        let queued = self
            .unsaved
            .extract_if(.., |key, _| !uses_reserve || is_catalog(key));
        records.extend(queued);
        batch.records.extend(records.into_values());
    }

    /// Sends queued slots to the reserve of a disk that has refused them. They record where tasks moved while the disk
    /// was full; without them, nodes could start replaced tasks after a power failure.
    pub(super) fn persist_slots(&mut self) {
        let mut bytes = 0;
        let slots = self.unsaved.extract_if(.., |key, record| {
            if !matches!(key, Key::Slot(..)) {
                return false;
            }
            bytes += body_bytes(record);
            bytes <= RESERVE_SLOT_BYTES_MAX
        });
        let records: Vec<Record> = slots.map(|(_, record)| record).collect();
        if records.is_empty() {
            return;
        }

        let batch = PersistBatch {
            records,
            space: SpaceNeeded::Reserve,
            ..PersistBatch::default()
        };
        self.persist(batch, AfterPersist::Slots);
    }

    /// Sends all queued records to the disk immediately. If only the disk's reserve may be used, it sends only the
    /// catalog records.
    pub(super) fn persist_now(&mut self, after: AfterPersist, space: SpaceNeeded) {
        let batch = PersistBatch {
            space,
            ..PersistBatch::default()
        };
        self.persist(batch, after);
    }

    /// Records that a batch is on disk. Returns its continuation.
    pub(super) fn handle_persisted(&mut self, token: u64) -> Option<AfterPersist> {
        self.disk_errors.accepted();
        let (after, _) = self.take_batch(token)?;
        // Other batches may have left out the queued records, so their success does not show that those would fit.
        if after == AfterPersist::Background {
            self.retry_at = None;
        }
        Some(after)
    }

    /// Records that the disk refused a batch. Returns its continuation, and the keys of its records, which still have
    /// to reach the disk.
    pub(super) fn handle_persist_failed(
        &mut self,
        token: u64,
        error: &str,
        now: Time,
    ) -> Option<(AfterPersist, BTreeSet<Key>)> {
        // Background writes back off.
        self.retry_at = Some(now + RETRY_AFTER);
        self.telemetry
            .notices
            .extend(self.disk_errors.refused(error));
        self.take_batch(token)
    }

    /// Sets whether the disk has space for records. When it has space again, queued records are written immediately.
    pub(super) fn set_storage(&mut self, refusal: Option<String>) {
        if refusal.is_none() {
            self.retry_at = None;
        }
        self.telemetry
            .notices
            .extend(self.disk_errors.set_full(refusal));
    }

    /// Returns the current problems of the disk.
    pub(super) fn disk_errors(&self) -> &DiskErrors {
        &self.disk_errors
    }

    /// Returns the continuation and the keys of a batch, and forgets the batch.
    fn take_batch(&mut self, token: u64) -> Option<(AfterPersist, BTreeSet<Key>)> {
        let InFlightBatch { after, keys, .. } = self.in_flight.remove(&token)?;
        if after == AfterPersist::Background {
            self.is_background_in_flight = false;
        }
        Some((after, keys))
    }

    /// Sends the queued records to peers and to the disk. Managers get status records immediately; workers get them a
    /// little later, in batches.
    pub(super) fn flush(&mut self, peers: &BTreeMap<NodeId, RoleGrant>, now: Time) {
        let deltas = std::mem::take(&mut self.deltas);
        let statuses = self.take_due_statuses(now);
        if !deltas.is_empty() || !statuses.is_empty() {
            let desired = deltas
                .iter()
                .filter(|record| record.key.status_of().is_none())
                .cloned();
            let for_workers = desired.chain(statuses.into_values()).collect();
            self.broadcast_records(&peers_with_role(peers, Role::Manager), deltas);
            self.broadcast_records(&peers_with_role(peers, Role::Worker), for_workers);
        }

        let has_unsaved = !self.unsaved.is_empty() || self.unsaved_report.is_some();
        let is_backing_off = self.retry_at.is_some_and(|at| now < at);
        // One write at a time: records that change meanwhile are coalesced by key, and go into the next batch.
        if has_unsaved && !self.is_background_in_flight && !is_backing_off {
            self.is_background_in_flight = true;
            self.persist(PersistBatch::default(), AfterPersist::Background);
        }
    }

    /// Returns the collected status records if their batch is due. Otherwise schedules a batch if there are any.
    fn take_due_statuses(&mut self, now: Time) -> BTreeMap<Key, Record> {
        if self.status_due.is_some_and(|due| due <= now) {
            self.status_due = None;
            return std::mem::take(&mut self.status);
        }

        if self.status.is_empty() {
            self.status_due = None;
        } else if self.status_due.is_none() {
            self.status_due = Some(now + STATUS_BATCH_INTERVAL);
        }
        BTreeMap::new()
    }

    /// Returns the time at which collected status records have to be sent.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.status_due
    }
}

fn peers_with_role(peers: &BTreeMap<NodeId, RoleGrant>, role: Role) -> Vec<NodeId> {
    peers
        .iter()
        .filter(|(_, granted)| granted.role == role)
        .map(|(node, _)| *node)
        .collect()
}

fn body_bytes(record: &Record) -> usize {
    record.body.as_ref().map_or(0, Vec::len)
}

/// Splits records into messages that fit into a frame.
fn chunks(records: Vec<Record>) -> Vec<Vec<Record>> {
    let mut chunks: Vec<Vec<Record>> = Vec::new();
    let mut remaining = 0usize;
    for record in records {
        // The constant is an allowance for the key, the stamp and the author.
        let bytes = 128 + body_bytes(&record);
        let is_full = chunks
            .last()
            .is_none_or(|chunk| chunk.len() >= RECORDS_MAX || bytes > remaining);
        if is_full {
            chunks.push(Vec::new());
            remaining = DELTA_BYTES_MAX;
        }

        remaining = remaining.saturating_sub(bytes);
        if let Some(chunk) = chunks.last_mut() {
            chunk.push(record);
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use shoal_protocol::ServiceId;

    use super::*;

    fn record(service: u128) -> Record {
        Record {
            key: Key::Service(ServiceId(service)),
            stamp: Stamp {
                lineage: 0,
                epoch: 1,
                seq: 1,
            },
            author: NodeId(1),
            schema: 1,
            body: Some(vec![1]),
        }
    }

    /// Takes the batches that are sent to the disk: token, number of records, and whether the batch has lease state.
    fn batches(outbox: &mut Outbox) -> Vec<(u64, usize, bool)> {
        let actions = std::iter::from_fn(|| outbox.pop());
        let batches = actions.filter_map(|action| match action {
            Action::Persist { token, batch } => {
                Some((token, batch.records.len(), batch.leases.is_some()))
            }
            _ => None,
        });
        batches.collect()
    }

    fn leases() -> PersistBatch {
        PersistBatch {
            leases: Some(crate::lease::Durable::default()),
            ..PersistBatch::default()
        }
    }

    #[test]
    fn records_are_batched_with_leases_only_while_the_disk_accepts_them() {
        let mut outbox = Outbox::default();
        outbox.queue_for_disk(record(1));
        outbox.persist(leases(), AfterPersist::Leases(1));
        assert_eq!(batches(&mut outbox), [(1, 1, true)]);

        outbox.queue_for_disk(record(2));
        outbox.flush(&BTreeMap::new(), Time(0));
        assert_eq!(
            batches(&mut outbox),
            [(2, 1, false)],
            "nothing else goes to the disk: they go alone"
        );
        let refused = outbox.handle_persist_failed(2, "full", Time(0));
        assert_eq!(
            refused,
            Some((AfterPersist::Background, BTreeSet::from([record(2).key])))
        );
        outbox.queue_for_disk(record(2));
        outbox.flush(&BTreeMap::new(), Time(10));
        outbox.persist(leases(), AfterPersist::Leases(2));
        assert_eq!(
            batches(&mut outbox),
            [(3, 0, true)],
            "the leases do not fail with the records"
        );

        outbox.flush(&BTreeMap::new(), Time(RETRY_AFTER.as_millis() as u64));
        assert_eq!(batches(&mut outbox), [(4, 1, false)], "tried again");
        assert_eq!(outbox.handle_persisted(4), Some(AfterPersist::Background));
        outbox.queue_for_disk(record(3));
        outbox.persist(leases(), AfterPersist::Leases(3));
        assert_eq!(batches(&mut outbox), [(5, 1, true)]);
    }
}

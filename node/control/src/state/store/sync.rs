//! Anti-entropy: finds the differences between two nodes' replicated states by comparing digests of buckets, then
//! stamps, and then sends the missing records.
//!
//! Every message fits into a frame. Whatever does not fit is left out and differs again in the next round. If a round
//! brought changes, the next one may begin at once. The caller checks and merges the received records
//! ([`super::acceptance`], [`Store::merge`]); nothing here changes a record.
//!
//! A node does not list collected tombstones. So a peer that missed one learns of it only in a round in which the peer
//! itself lists its records. That is why each of two nodes begins rounds with the other.
//!
//! A response reaches only the daemon process that asked, as the next process may lack what the last had in memory.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::codec::FRAME_BYTES_MAX;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::catalog::Position;
use shoal_protocol::peer::message::{BUCKETS, RECORDS_MAX, Summary, SyncMessage};
use shoal_protocol::record::{Key, Record};

use super::Store;
use super::acceptance::is_authorized;

/// Upper bound on the summaries in one message. Further buckets wait for the next round. If a single bucket has more
/// keys than this, the rest of it is not repaired; that is far beyond the size that shoal is designed for.
pub const SUMMARIES_MAX: usize = 12_000;

/// Upper bound on the estimated bytes of records in one message. It leaves space for the requested keys.
pub(super) const RECORDS_BYTES_MAX: usize = FRAME_BYTES_MAX / 4 * 3;

/// Upper bound on the bytes of an encoded record without its body.
const ENVELOPE_BYTES_MAX: usize = 160;

impl Store {
    /// Returns the digests of all buckets.
    pub fn buckets(&self) -> Vec<u64> {
        self.digests.clone()
    }

    /// Responds to [`SyncMessage::Digest`] with a summary of the buckets that differ. Returns `None` if no bucket
    /// differs or the digests are malformed. `applied` is this node's position in the catalog.
    pub fn answer_digest(&mut self, theirs: &[u64], applied: Position) -> Option<SyncMessage> {
        if theirs.len() != BUCKETS {
            return None;
        }

        let differing: Vec<usize> = (self.next_bucket..BUCKETS)
            .chain(0..self.next_bucket)
            .filter(|bucket| self.digests[*bucket] != theirs[*bucket])
            .collect();
        if differing.is_empty() {
            return None;
        }

        let mut records = Vec::new();
        let mut buckets = BTreeSet::new();
        for &bucket in &differing {
            let summaries = self.summaries(bucket);
            // The first bucket is always included, or one that exceeds the limit by itself would block all others.
            if !buckets.is_empty() && records.len() + summaries.len() > SUMMARIES_MAX {
                break;
            }
            records.extend(summaries);
            buckets.insert(bucket as u16);
            self.next_bucket = (bucket + 1) % BUCKETS;
        }
        records.truncate(SUMMARIES_MAX);

        let more = buckets.len() < differing.len();
        Some(SyncMessage::Summary {
            buckets: buckets.into_iter().collect(),
            records,
            more,
            applied,
        })
    }

    /// Responds to [`SyncMessage::Summary`] with the records that the sender lacks, and with the keys that this node
    /// wants from it. Those are the keys that this node lacks, or has `abandoned`, and that the sender may send.
    /// Returns `None` if there are none of either.
    pub fn answer_summary(
        &mut self,
        buckets: &[u16],
        summaries: &[Summary],
        (from, from_role): (NodeId, Role),
        abandoned: &BTreeSet<Key>,
    ) -> Option<SyncMessage> {
        let theirs: BTreeMap<Key, &Summary> = summaries
            .iter()
            .map(|summary| (summary.key, summary))
            .collect();
        let mut batch = RecordBatch::default();
        let mut wanted = Vec::new();

        // A node accepts the record of a new lineage before any other record of it.
        let mut compared: Vec<&&Summary> = theirs
            .values()
            .filter(|summary| buckets.contains(&summary.key.bucket()))
            .collect();
        compared.sort_by_key(|summary| summary.key != Key::Lineage);
        for summary in compared {
            let (offer, want) = self.compare(summary);
            if offer {
                batch.push(self.record(&summary.key));
            }
            let want = want || abandoned.contains(&summary.key);
            if want && wanted.len() < RECORDS_MAX && is_authorized(&summary.key, from, from_role) {
                wanted.push(summary.key);
            }
        }

        // Add the records that the sender does not list at all.
        let buckets: BTreeSet<usize> = buckets.iter().map(|bucket| usize::from(*bucket)).collect();
        let bucket_keys = buckets
            .iter()
            .filter_map(|bucket| self.bucket_keys.get(*bucket))
            .flatten();
        for key in bucket_keys.filter(|key| !theirs.contains_key(key) && self.is_in_digest(key)) {
            if batch.is_full() {
                break;
            }
            batch.push(self.record(key));
        }

        if batch.records.is_empty() && wanted.is_empty() {
            return None;
        }
        Some(SyncMessage::Exchange {
            records: batch.records,
            wanted,
        })
    }

    /// Responds to the wanted keys of [`SyncMessage::Exchange`] with their records. Returns `None` if there is nothing
    /// to send.
    pub fn answer_exchange(&mut self, wanted: &[Key]) -> Option<SyncMessage> {
        let mut batch = RecordBatch::default();
        for key in wanted.iter().take(RECORDS_MAX) {
            if batch.is_full() {
                break;
            }
            batch.push(self.record(key));
        }
        (!batch.records.is_empty()).then_some(SyncMessage::Records(batch.records))
    }

    /// Returns the summaries of the records in a bucket's digest; none if there is no such bucket.
    pub(crate) fn summaries(&self, bucket: usize) -> Vec<Summary> {
        let Some(keys) = self.bucket_keys.get(bucket) else {
            return Vec::new();
        };
        keys.iter()
            .filter(|key| self.is_in_digest(key))
            .filter_map(|key| self.summary(key))
            .collect()
    }

    fn summary(&self, key: &Key) -> Option<Summary> {
        let register = &self.entries.get(key)?.register;
        Some(Summary {
            key: *key,
            stamp: register.stamp().unwrap_or_default(),
            hash: register.hash() as u64,
        })
    }

    /// Returns whether the sender of a summary lacks this node's record, and whether this node lacks the sender's.
    fn compare(&self, theirs: &Summary) -> (bool, bool) {
        let Some(entry) = self.entries.get(&theirs.key) else {
            return (false, true);
        };
        let register = &entry.register;
        if register.hash() as u64 == theirs.hash {
            return (false, false);
        }

        match register.stamp().unwrap_or_default().cmp(&theirs.stamp) {
            Ordering::Less => (false, true),
            // Different records with one stamp: both sides send theirs, and the merge breaks the tie.
            Ordering::Equal => (true, true),
            Ordering::Greater => (true, false),
        }
    }
}

/// Records that fit into one message.
#[derive(Debug, Default)]
struct RecordBatch {
    records: Vec<Record>,
    bytes: usize,
    full: bool,
}

impl RecordBatch {
    fn is_full(&self) -> bool {
        self.full
    }

    fn push(&mut self, record: Option<Record>) {
        let Some(record) = record else { return };
        let bytes = ENVELOPE_BYTES_MAX + record.body.as_ref().map_or(0, Vec::len);
        if self.full || self.records.len() == RECORDS_MAX || self.bytes + bytes > RECORDS_BYTES_MAX
        {
            self.full = true;
            return;
        }

        self.bytes += bytes;
        self.records.push(record);
    }
}

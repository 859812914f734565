//! The replicated state: one register for each key, merged in any order to the same result on every node.
//!
//! Records arrive from other nodes, from anti-entropy and from disk, and all of them go through [`Store::merge`], which
//! also decodes their values. The store does not know which node it is on, which nodes are alive or what time it is.
//! Its caller has to check records of other nodes with [`authorize`] first.
//!
//! Two kinds of records are stored without counting as part of the replicated state, so they are not in its digests:
//!
//! - statuses whose node or task is not in the replicated state, because it is unknown or gone. A removed node's status
//!   of itself counts as long as a slot names a task that was on the node, so that users still see the node's name;
//! - tombstones that every listed node has on disk.
//!
//! Both rules depend on the replicated state alone, so nodes with equal states agree on what counts. Such records may
//! be dropped at any time: see [`Store::prune_reports`] and [`Store::collect`].

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::codec::CodecError;
use shoal_protocol::peer::message::BUCKETS;
use shoal_protocol::record::{
    BODY_BYTES_MAX, Key, Record, SCHEMA_COLLECTED, STATUS_TAGS, SlotName, Stamp,
};
use shoal_protocol::value::{SCHEMA, Value, ValueError};
use shoal_protocol::{NodeId, ServiceId, TaskId};

mod acceptance;
mod entry;
pub(crate) mod key_kinds;
mod provisional;
mod read;
mod sync;
#[cfg(test)]
mod tests;
mod tls;
mod tombstones;

pub use acceptance::{RecordError, authorize, check};
pub use provisional::{ProvisionalEntry, ProvisionalSlots};
pub(crate) use sync::SUMMARIES_MAX;
pub use tombstones::Tombstones;

use entry::{Change, Content, Decoded, Entry, Removed};

/// Upper bound on the stored reports of one node about tasks that no known slot names. A report may arrive before its
/// slot. Further reports are refused; anti-entropy brings them once the slot is known.
pub const REPORTS_AHEAD_MAX: usize = 1024;

/// Upper bound on the size of such a report in bytes. It limits one node's share of memory to 4 MiB.
const REPORT_AHEAD_BYTES_MAX: usize = 4 * 1024;

/// Upper bound on the size of any report about a task in bytes. The node that writes it truncates the texts in it.
const REPORT_BYTES_MAX: usize = 16 * 1024;

/// The outcome of merging a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merged {
    /// The record changed the store.
    New {
        /// True if the record belongs on disk.
        durable: bool,
    },
    /// The store has this record already.
    Known,
    /// The store has a newer record of the same key.
    Stale,
    /// The record was not accepted.
    Refused(RecordError),
}

/// The reason why a write failed. The store is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// The value breaks a rule of its type, or its kind does not match the key.
    #[error(transparent)]
    Value(#[from] ValueError),
    /// The value cannot be encoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The record was refused, as every other node would refuse it.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The store has a record with a greater stamp.
    #[error("write {stamp} is superseded by {current}")]
    Superseded {
        /// The stamp of the write that failed.
        stamp: Stamp,
        /// The stamp of the record in the store.
        current: Stamp,
    },
}

/// The replicated state as this node knows it.
#[derive(Debug, Clone)]
pub struct Store {
    entries: BTreeMap<Key, Entry>,
    /// The stored keys of each bucket.
    bucket_keys: Vec<BTreeSet<Key>>,
    /// One sum of record hashes for each bucket, and `root` over all buckets. Sums do not depend on the order of
    /// records, so a merge can update them in place.
    digests: Vec<u64>,
    root: u128,
    /// The tasks that readable slots assign to nodes.
    assigned: BTreeSet<(NodeId, TaskId, ServiceId, SlotName)>,
    provisional: provisional::Provisional,
    /// The keys whose records this version cannot read.
    quarantined: BTreeSet<Key>,
    /// Stored keys that do not count as part of the replicated state. The value is true if the last sweep has already
    /// seen the key.
    uncounted: BTreeMap<Key, bool>,
    /// The keys that have changed since the last call of `take_dirty`.
    dirty: BTreeSet<Key>,
    /// The number of the current lineage, kept here because every write needs it.
    lineage: u64,
    /// The bucket with which the next summary begins. It rotates, so that no bucket is starved.
    next_bucket: usize,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// Returns an empty store.
    pub fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            bucket_keys: vec![BTreeSet::new(); BUCKETS],
            digests: vec![0; BUCKETS],
            root: 0,
            assigned: BTreeSet::new(),
            provisional: provisional::Provisional::default(),
            quarantined: BTreeSet::new(),
            uncounted: BTreeMap::new(),
            dirty: BTreeSet::new(),
            lineage: 0,
            next_bucket: 0,
        }
    }

    /// Merges a record from any source. The caller has checked with [`authorize`] that the sender may send it.
    pub fn merge(&mut self, record: &Record) -> Merged {
        if let Err(error) = self.admit(record) {
            return Merged::Refused(error);
        }

        let key = record.key;
        let entry = self.entries.entry(key).or_default();
        match entry.register.merge(record) {
            Change::Known => Merged::Known,
            Change::Stale => Merged::Stale,
            Change::New => {
                let decoded = entry.register.open(&key);
                let before = std::mem::replace(&mut entry.decoded, decoded);
                self.changed(key);
                self.reindex(key, before);
                Merged::New {
                    durable: key.is_durable(),
                }
            }
        }
    }

    /// Builds the record of a write without merging it. Without a value, the record is a tombstone.
    pub fn seal(
        key: Key,
        stamp: Stamp,
        author: NodeId,
        value: Option<&Value>,
    ) -> Result<Record, PutError> {
        let body = match value {
            Some(value) => {
                value.check(&key)?;
                Some(value.encode()?)
            }
            None => None,
        };

        let record = Record {
            key,
            stamp,
            author,
            schema: SCHEMA,
            body,
        };
        check(&record)?;
        Ok(record)
    }

    /// Returns an error if no node could read the record, including the specs in it. Call this before a record becomes
    /// permanent.
    pub fn check_readable(record: &Record) -> Result<(), ValueError> {
        if let Some(body) = &record.body {
            Content::read(&record.key, record.schema, body)?;
        }
        Ok(())
    }

    /// Writes a value: merges its record and returns the record to send to other nodes. Without a value, the record is
    /// a tombstone.
    pub fn put(
        &mut self,
        key: Key,
        stamp: Stamp,
        author: NodeId,
        value: Option<&Value>,
    ) -> Result<Record, PutError> {
        let record = Self::seal(key, stamp, author, value)?;
        self.merge_own(record)
    }

    /// Marks the tombstone of `key` as collected, which means that every listed node has it on disk. From then on it
    /// does not count, and each node may drop it. [`Tombstones`] explains when this is safe.
    pub fn put_collected(
        &mut self,
        key: Key,
        stamp: Stamp,
        author: NodeId,
    ) -> Result<Record, PutError> {
        self.merge_own(Self::collected(key, stamp, author))
    }

    /// Builds the record that marks a tombstone as collected, without merging it.
    pub fn collected(key: Key, stamp: Stamp, author: NodeId) -> Record {
        Record {
            key,
            stamp,
            author,
            schema: SCHEMA_COLLECTED,
            body: None,
        }
    }

    /// Merges a record that this node has written, and returns it.
    fn merge_own(&mut self, record: Record) -> Result<Record, PutError> {
        match self.merge(&record) {
            Merged::New { .. } | Merged::Known => Ok(record),
            Merged::Refused(error) => Err(error.into()),
            Merged::Stale => {
                let current = self.stamp(&record.key).unwrap_or_default();
                Err(PutError::Superseded {
                    stamp: record.stamp,
                    current,
                })
            }
        }
    }

    /// Removes everything that is stored for a key.
    pub fn forget(&mut self, key: &Key) {
        let Some(entry) = self.entries.remove(key) else {
            return;
        };

        let bucket = usize::from(key.bucket());
        self.digests[bucket] = self.digests[bucket].wrapping_sub(entry.digested as u64);
        self.root = self.root.wrapping_sub(entry.digested);

        self.bucket_keys[bucket].remove(key);
        self.uncounted.remove(key);
        self.dirty.insert(*key);
        self.reindex(*key, entry.decoded);
    }

    /// Replaces the record of a key, even if the current one is newer. Returns the same as [`Store::merge`] into an
    /// empty register.
    pub fn replace(&mut self, record: &Record) -> Merged {
        if let Err(error) = self.admit(record) {
            return Merged::Refused(error);
        }
        self.forget(&record.key);
        self.merge(record)
    }

    /// Returns the keys that changed since the last call.
    pub fn take_dirty(&mut self) -> BTreeSet<Key> {
        std::mem::take(&mut self.dirty)
    }

    /// Drops status records that do not count and that the previous call has already seen. Returns their keys, so that
    /// the caller can remove them from disk. Statuses of `own`, which is this node, are kept even before the cluster
    /// lists it.
    ///
    /// Calls should be some seconds apart. A report that arrives before the slot of its task is kept for at least that
    /// time.
    pub fn prune_reports(&mut self, own: NodeId) -> BTreeSet<Key> {
        self.sweep(|key| match key {
            Key::TaskStatus(..) => true,
            _ => key.status_of().is_some_and(|node| node != own),
        })
    }

    /// Drops collected tombstones that the previous call has already seen. Returns their keys, so that the caller can
    /// remove them from disk.
    ///
    /// Calls should be minutes apart, so that nodes that were away can learn from this one that the tombstone is
    /// collected. Dropping one too early is harmless: such a node then brings back the tombstone, never the object.
    pub fn collect(&mut self) -> BTreeSet<Key> {
        self.sweep(|key| key.status_of().is_none())
    }

    /// Returns the tombstones that may be collected once every listed node has confirmed them.
    pub fn tombstones(&self) -> impl Iterator<Item = (Key, Stamp)> {
        self.entries.iter().filter_map(|(key, entry)| {
            let removed =
                key.is_collectable() && entry.register.removed() == Some(Removed::Tombstone);
            removed.then_some((*key, entry.register.stamp()?))
        })
    }

    /// Returns those of the `asked` tombstones that this node has, or has something newer for. The caller may send this
    /// response only after its pending disk writes are complete.
    pub fn confirm(&self, asked: &[(Key, Stamp)]) -> Vec<(Key, Stamp)> {
        asked
            .iter()
            .filter(|(key, stamp)| self.stamp(key).is_some_and(|ours| ours >= *stamp))
            .copied()
            .collect()
    }

    /// Checks a record's envelope, and the limits on the size and the number of task reports.
    fn admit(&self, record: &Record) -> Result<(), RecordError> {
        check(record)?;
        let Key::TaskStatus(node, task) = record.key else {
            return Ok(());
        };

        let is_ahead = !self.is_assigned(node, task);
        let bytes_max = if is_ahead {
            REPORT_AHEAD_BYTES_MAX
        } else {
            REPORT_BYTES_MAX
        };
        let bytes = record.body.as_ref().map_or(0, Vec::len);
        if bytes > bytes_max {
            return Err(RecordError::BodyTooLarge { bytes });
        }

        // The limit on the number of reports exempts those of provisional tasks, which no written slot names, and
        // updates of stored ones, which add no key.
        let is_known = !is_ahead || self.provisional.is_reported(node, task);
        if is_known || self.entries.contains_key(&record.key) {
            return Ok(());
        }

        let reports = Key::TaskStatus(node, TaskId(0))..=Key::TaskStatus(node, TaskId(u128::MAX));
        if self.uncounted.range(reports).count() < REPORTS_AHEAD_MAX {
            Ok(())
        } else {
            Err(RecordError::TooManyReports { node })
        }
    }

    fn changed(&mut self, key: Key) {
        self.bucket_keys[usize::from(key.bucket())].insert(key);
        self.dirty.insert(key);
        self.update_digests(key);
    }

    /// Updates the indices after the content of `key` changed, and the digests of other records that depend on it.
    fn reindex(&mut self, key: Key, before: Decoded) {
        let decoded = self.decoded(&key);
        let is_unreadable = matches!(decoded, Some(Decoded::Unreadable(_)));
        let after = tasks_of(key, decoded);
        if is_unreadable {
            self.quarantined.insert(key);
        } else {
            self.quarantined.remove(&key);
        }

        if let Key::Node(node) = key {
            self.reindex_statuses(node);
        }
        if let Key::Slot(service, name) = key {
            self.show_provisional_tasks(service, name);
        }
        if let Some(node) = key.provisional_of() {
            self.reindex_provisional_tasks(node);
        }
        if key == Key::Lineage {
            self.lineage = self.lineage().map_or(0, |lineage| lineage.id);
        }

        let before = tasks_of(key, Some(&before));
        for gone in before.difference(&after) {
            self.assigned.remove(gone);
        }
        self.assigned.extend(after.difference(&before));
        // Whether a task's report and its node's status count depends on the slots that name the task.
        for (node, task, ..) in before.symmetric_difference(&after) {
            self.update_digests(Key::TaskStatus(*node, *task));
            self.update_digests(Key::NodeStatus(*node));
        }
    }

    /// Updates the digests of a node's statuses, which count depending on whether the node is listed.
    fn reindex_statuses(&mut self, node: NodeId) {
        self.update_digests(Key::NodeStatus(node));
        self.update_digests(Key::Demand(node));
        self.reindex_provisional_tasks(node);

        let first = Key::Other {
            tag: STATUS_TAGS,
            about: 0,
            part: 0,
        };
        let others: Vec<Key> = self
            .entries
            .range(first..)
            .map(|(key, _)| *key)
            .filter(|key| key.status_of() == Some(node))
            .collect();
        for key in others {
            self.update_digests(key);
        }
    }

    /// Updates the digests after `key` changed, or after it began or ceased to count.
    fn update_digests(&mut self, key: Key) {
        let is_in_digest = self.is_in_digest(&key);
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };

        let new = if is_in_digest {
            entry.register.hash()
        } else {
            0
        };
        let old = std::mem::replace(&mut entry.digested, new);
        let digest = &mut self.digests[usize::from(key.bucket())];
        *digest = digest.wrapping_sub(old as u64).wrapping_add(new as u64);
        self.root = self.root.wrapping_sub(old).wrapping_add(new);

        if is_in_digest {
            self.uncounted.remove(&key);
        } else {
            self.uncounted.entry(key).or_insert(false);
        }
    }

    /// Returns whether a stored key counts as part of the replicated state. This must depend on the replicated state
    /// alone.
    fn is_in_digest(&self, key: &Key) -> bool {
        match *key {
            // A report counts while a slot names its task, or a member reports that task as provisional.
            Key::TaskStatus(node, task) => {
                self.is_assigned(node, task)
                    || (self.provisional.is_reported(node, task) && self.is_listed(node))
            }
            // A removed node's status stays while slots name its tasks, so that users still see its host name.
            Key::NodeStatus(node) => {
                self.is_listed(node) || self.written_tasks_on(node).next().is_some()
            }
            Key::Demand(node) => self.is_listed(node),
            // Tags from `STATUS_TAGS` on are further kinds of status, in which `about` is the node.
            Key::Other {
                tag: STATUS_TAGS..,
                about,
                ..
            } => self.is_listed(NodeId(about)),
            // These are never collected. The tombstone of a node is its ban.
            Key::Cluster | Key::Voters | Key::Claim(_) | Key::Node(_) | Key::Lineage => true,
            // Each node drops a collected tombstone at its own time, which must not make the digests differ.
            Key::Service(_)
            | Key::Progress(_)
            | Key::Slot(..)
            | Key::Object(..)
            | Key::Requests(_)
            | Key::Shares(_)
            | Key::Other { .. } => self
                .entries
                .get(key)
                .is_none_or(|entry| entry.register.removed() != Some(Removed::Collected)),
        }
    }

    fn is_assigned(&self, node: NodeId, task: TaskId) -> bool {
        let from = (node, task, ServiceId(0), SlotName::Replica(0));
        self.assigned
            .range(from..)
            .next()
            .is_some_and(|(owner, id, ..)| (*owner, *id) == (node, task))
    }

    /// Marks the uncounted keys that `matches` selects, and drops those that the previous sweep has marked.
    fn sweep(&mut self, matches: impl Fn(&Key) -> bool) -> BTreeSet<Key> {
        let mut dropped = BTreeSet::new();
        for (key, seen) in self.uncounted.iter_mut().filter(|(key, _)| matches(key)) {
            if *seen {
                dropped.insert(*key);
            }
            *seen = true;
        }

        for key in &dropped {
            self.uncounted.remove(key);
            self.entries.remove(key);
            self.bucket_keys[usize::from(key.bucket())].remove(key);
            self.quarantined.remove(key);
            self.dirty.insert(*key);
            if let Some(node) = key.provisional_of() {
                self.reindex_provisional_tasks(node);
            }
        }
        dropped
    }

    fn decoded(&self, key: &Key) -> Option<&Decoded> {
        self.entries.get(key).map(|entry| &entry.decoded)
    }
}

/// Returns the tasks that a record assigns to nodes; none unless it is a readable slot.
fn tasks_of(
    key: Key,
    decoded: Option<&Decoded>,
) -> BTreeSet<(NodeId, TaskId, ServiceId, SlotName)> {
    let (Key::Slot(service, name), Some(Decoded::Content(content))) = (key, decoded) else {
        return BTreeSet::new();
    };

    let slot = content.slot();
    let tasks = slot.into_iter().flat_map(|slot| &slot.tasks);
    tasks
        .filter_map(|task| Some((task.node?, task.id, service, name)))
        .collect()
}

// Any single record has to fit into a message, with space left for the other parts of the message.
const _: () = assert!(BODY_BYTES_MAX < sync::RECORDS_BYTES_MAX);

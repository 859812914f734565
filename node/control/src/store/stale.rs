//! Drops records that other nodes refuse, so that this node can take over the state of a peer.
//!
//! Otherwise a store only moves forward. But a manager that was demoted may have writes that its peers refused, because
//! they learned of the demotion first. The peers will always refuse them, so merging alone would leave the states
//! different. `core/replica/stale_records.rs` decides when a node gives up such a record.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::message::Summary;
use shoal_protocol::record::{Key, Record};

use super::{Merged, Store};

/// The hash of this node's record of a key, and the hash of the peer's record if it has one.
pub type Excess = (u64, Option<u64>);

impl Store {
    /// Returns the records that the peer should have taken over from this node but has not, for the buckets that it
    /// listed. Statuses are left out, as each node sends its own. But nobody sends those of nodes that were removed or
    /// are gone.
    pub fn excess(
        &self,
        buckets: &[u16],
        summaries: &[Summary],
        is_gone: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<Key, Excess> {
        let theirs: BTreeMap<Key, &Summary> = summaries.iter().map(|summary| (summary.key, summary)).collect();
        let buckets: BTreeSet<usize> = buckets.iter().map(|bucket| usize::from(*bucket)).collect();
        let members = buckets.iter().filter_map(|bucket| self.members.get(*bucket)).flatten();
        let mut excess = BTreeMap::new();
        let comes_from_others = |key: &&Key| key.status_of().is_none_or(|node| !self.is_listed(node) || is_gone(node));
        for key in members.filter(comes_from_others).filter(|key| self.counts(key)) {
            let Some(register) = self.entries.get(key).map(|entry| &entry.register) else { continue };
            let mine = register.hash() as u64;
            match theirs.get(key) {
                None => excess.insert(*key, (mine, None)),
                Some(summary) if summary.hash != mine && register.stamp().unwrap_or_default() >= summary.stamp => {
                    excess.insert(*key, (mine, Some(summary.hash)))
                }
                Some(_) => None,
            };
        }
        excess
    }

    /// Removes everything that is stored for a key.
    pub fn forget(&mut self, key: &Key) {
        let Some(entry) = self.entries.remove(key) else { return };
        let bucket = usize::from(key.bucket());
        self.digests[bucket] = self.digests[bucket].wrapping_sub(entry.digested as u64);
        self.root = self.root.wrapping_sub(entry.digested);
        self.members[bucket].remove(key);
        self.idle.remove(key);
        self.dirty.insert(*key);
        self.reindex(*key, entry.opened);
    }

    /// Replaces the record of a key, even if the present one is newer. Returns the same as [`Store::merge`] into an
    /// empty register.
    pub fn replace(&mut self, record: &Record) -> Merged {
        if let Err(error) = self.admit(record) {
            return Merged::Refused(error);
        }
        self.forget(&record.key);
        self.merge(record)
    }
}

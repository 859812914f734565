//! Decides when a tombstone may be collected: once every listed node has it on disk.
//!
//! The holder of the key's lease asks the listed nodes which of its tombstones they have on disk
//! ([`Store::tombstones`], [`Store::confirm`]) and records their responses here. If all of them have confirmed a
//! tombstone, the holder marks it as collected ([`Store::put_collected`]). The mark replaces the tombstone, counts in
//! no digest, and any node may drop it ([`Store::collect`]).
//!
//! No removed object can come back after that, because it could survive only on a node that never got the tombstone.
//! All listed nodes have it on disk, so not even a crash brings the object back. Nodes that join later start from the
//! state of a listed node, and records of removed nodes are refused. The holder knows all listed nodes, because it
//! learns of them before its first write. A node that comes back with an earlier copy of its disk has the object again,
//! and drops it: see `stale_state/collected_records.rs`.
//!
//! A listed node that is down keeps tombstones from being collected until it returns or is removed.
//!
//! [`Store::tombstones`]: super::Store::tombstones
//! [`Store::confirm`]: super::Store::confirm
//! [`Store::put_collected`]: super::Store::put_collected
//! [`Store::collect`]: super::Store::collect

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::record::{Key, Stamp};

/// Upper bound on the tombstones that nodes are asked about at the same time. Further ones follow when these are
/// collected.
pub const TOMBSTONES_ASKED_MAX: usize = 4096;

/// The nodes that have confirmed each tombstone.
#[derive(Debug, Clone, Default)]
pub struct Tombstones {
    asked: BTreeMap<Key, (Stamp, BTreeSet<NodeId>)>,
}

impl Tombstones {
    /// Returns a tracker without confirmations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Updates the tracked tombstones to the current ones.
    pub fn track(&mut self, tombstones: impl Iterator<Item = (Key, Stamp)>) {
        let current: BTreeMap<Key, Stamp> = tombstones.take(TOMBSTONES_ASKED_MAX).collect();
        // A key with another stamp was written and removed again, so its earlier confirmations do not count.
        self.asked
            .retain(|key, (stamp, _)| current.get(key) == Some(stamp));
        for (key, stamp) in &current {
            self.asked
                .entry(*key)
                .or_insert_with(|| (*stamp, BTreeSet::new()));
        }
    }

    /// Returns the tracked tombstones that `node` has not confirmed yet.
    pub fn unconfirmed_by(&self, node: NodeId) -> Vec<(Key, Stamp)> {
        self.asked
            .iter()
            .filter(|(_, (_, confirmed))| !confirmed.contains(&node))
            .map(|(key, (stamp, _))| (*key, *stamp))
            .collect()
    }

    /// Records that `node` has these tombstones on disk. Tombstones that were not asked about are ignored.
    pub fn confirmed(&mut self, node: NodeId, tombstones: &[(Key, Stamp)]) {
        for (key, stamp) in tombstones {
            if let Some((asked, confirmed)) = self.asked.get_mut(key)
                && asked == stamp
            {
                confirmed.insert(node);
            }
        }
    }

    /// Returns the tombstones that all `listed` nodes have confirmed.
    pub fn ready(&self, listed: &BTreeSet<NodeId>) -> Vec<Key> {
        self.asked
            .iter()
            .filter(|(_, (_, confirmed))| confirmed.is_superset(listed))
            .map(|(key, _)| *key)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::ServiceId;

    #[test]
    fn a_tombstone_is_ready_when_all_have_confirmed_this_very_one() {
        let key = Key::Service(ServiceId(1));
        let old = Stamp {
            seq: 1,
            ..Stamp::default()
        };
        let new = Stamp {
            seq: 2,
            ..Stamp::default()
        };
        let [a, b] = [NodeId(1), NodeId(2)];
        let listed = BTreeSet::from([a, b]);
        let mut tracker = Tombstones::new();
        tracker.track([(key, old)].into_iter());
        assert_eq!(tracker.unconfirmed_by(a), [(key, old)]);
        assert_eq!(
            tracker.ready(&BTreeSet::new()),
            [key],
            "a single node asks nobody"
        );
        tracker.confirmed(a, &[(key, old)]);
        tracker.track([(key, old)].into_iter());
        assert_eq!(tracker.unconfirmed_by(a), []);
        assert_eq!(tracker.ready(&listed), []);
        // The key was written and removed again, so a confirmation of the old tombstone does not count for the new one.
        tracker.track([(key, new)].into_iter());
        assert_eq!(tracker.unconfirmed_by(b), [(key, new)]);
        tracker.confirmed(b, &[(key, old)]);
        tracker.confirmed(b, &[(key, new)]);
        assert_eq!(tracker.ready(&listed), []);
        tracker.confirmed(a, &[(key, new)]);
        assert_eq!(tracker.ready(&listed), [key]);
        assert_eq!(tracker.ready(&BTreeSet::from([a, b, NodeId(3)])), []);
        tracker.track(std::iter::empty());
        assert_eq!(tracker.unconfirmed_by(b), []);
        assert_eq!(tracker.ready(&listed), []);
    }
}

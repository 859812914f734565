//! Removes records that are not needed any more: tombstones that every node has on disk, reports of tasks without a
//! slot, and templates without a task.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::message::PeerMessage;
use shoal_protocol::{Key, NodeId, Now, Stamp, Time};

use crate::core::{Control, is_catalog, lease_of};
use crate::store::Tombstones;

/// Interval at which records that are not needed any more are removed.
const SWEEP_EVERY: Duration = Duration::from_secs(60);

/// The time of the next sweep, and the nodes that have confirmed tombstones since the last one.
#[derive(Debug)]
pub(crate) struct Sweeper {
    next: Time,
    pub(crate) tombstones: Tombstones,
    /// The templates that no slot named at the last sweep.
    pub(crate) unnamed: BTreeSet<Key>,
}

impl Sweeper {
    pub(crate) fn new(now: Time) -> Self {
        Self { next: now + SWEEP_EVERY, tombstones: Tombstones::new(), unnamed: BTreeSet::new() }
    }

    /// Returns whether a sweep is due. If so, the next one is due after [`SWEEP_EVERY`].
    fn begin(&mut self, now: Time) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.next = now + SWEEP_EVERY;
        }
        is_due
    }
}

impl Control {
    /// Removes such records, if it is time for that.
    pub(crate) fn sweep(&mut self, now: Now) {
        if self.sweeper.begin(now.time) {
            self.replica.prune(&mut self.outbox);
            self.remove_templates(now);
            self.collect_tombstones(now);
            self.replica.forget_former_lineage(now, &mut self.outbox);
        }
    }

    /// Marks tombstones as collected that all listed nodes have confirmed, and asks the nodes about the others. Only
    /// handles keys that this node may write as a lease holder.
    fn collect_tombstones(&mut self, now: Now) {
        let store = self.replica.store();
        let uses = |key: &Key| self.leadership.uses(lease_of(key)?, store, now.time);
        let mine: Vec<(Key, Stamp)> = store.tombstones().filter(|(key, _)| uses(key).is_some()).collect();
        let others: BTreeSet<NodeId> = store.listed().filter(|node| *node != self.me).collect();
        for key in self.sweeper.tombstones.ready(&others) {
            let Some(lease) = lease_of(&key) else { continue };
            let Some(epoch) = self.uses(lease, now.time) else { continue };
            if !mine.iter().any(|(tombstone, _)| *tombstone == key) {
                continue;
            }
            if is_catalog(&key) {
                self.proposer.collect(key);
                continue;
            }
            let stamp = self.leadership.next_stamp(lease, epoch, self.replica.store());
            self.replica.collect(key, stamp, &mut self.outbox);
        }
        for node in others {
            let asked = self.sweeper.tombstones.unconfirmed_by(node, mine.iter().copied());
            if !asked.is_empty() && self.nodes.is_connected(node) {
                self.outbox.send_bulk(node, PeerMessage::Tombstones { asked });
            }
        }
    }
}

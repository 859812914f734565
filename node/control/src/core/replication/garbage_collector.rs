//! Garbage collection of tombstones that every node has on disk, reports of tasks without a slot, and templates without
//! a task.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{Key, NodeId, Now, Stamp, Time};

use super::replica::Replica;
use crate::core::catalog::proposer::Proposer;
use crate::core::leadership::Leadership;
use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::shard::writer::ShardWriter;
use crate::state::store::Tombstones;
use crate::state::store::key_kinds::{is_catalog, lease_of};

/// Interval at which records that are no longer needed are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the next sweep, and the nodes that have confirmed tombstones since the last one.
#[derive(Debug)]
pub(crate) struct GarbageCollector {
    next: Time,
    tombstones: Tombstones,
    /// The templates that no slot referred to at the last sweep.
    unreferenced: BTreeSet<Key>,
}

impl GarbageCollector {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            next: now + SWEEP_INTERVAL,
            tombstones: Tombstones::new(),
            unreferenced: BTreeSet::new(),
        }
    }

    /// Records that a peer has these tombstones on disk.
    pub(crate) fn handle_confirmation(&mut self, from: NodeId, held: &[(Key, Stamp)]) {
        self.tombstones.confirmed(from, held);
    }

    /// Runs a sweep if one is due.
    pub(crate) fn sweep(
        &mut self,
        leadership: &mut Leadership,
        replica: &mut Replica,
        proposer: &mut Proposer,
        nodes: &Nodes,
        outbox: &mut Outbox,
        now: Now,
    ) {
        if now.time < self.next {
            return;
        }
        self.next = now.time + SWEEP_INTERVAL;

        replica.prune(outbox);
        self.remove_templates(leadership, replica, outbox, now.time);
        self.collect_tombstones(leadership, replica, proposer, nodes, outbox, now);
        replica.expire_lost_changes(now, outbox);
    }

    /// Removes the templates of this node's shards that were unreferenced in two consecutive sweeps.
    fn remove_templates(
        &mut self,
        leadership: &mut Leadership,
        replica: &mut Replica,
        outbox: &mut Outbox,
        now: Time,
    ) {
        let previous = std::mem::replace(
            &mut self.unreferenced,
            replica.store().unreferenced_templates(),
        );

        for key in previous.intersection(&self.unreferenced) {
            let Some(lease) = lease_of(key) else { continue };
            let Some(epoch) = leadership.writable_epoch(lease, replica.store(), now) else {
                continue;
            };
            ShardWriter::new(lease, epoch, leadership, replica).write(*key, None, outbox);
        }
    }

    /// Collects the tombstones that all listed nodes have confirmed, and asks the nodes to confirm the others. Only
    /// handles keys that this node may write as a lease holder.
    fn collect_tombstones(
        &mut self,
        leadership: &mut Leadership,
        replica: &mut Replica,
        proposer: &mut Proposer,
        nodes: &Nodes,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let store = replica.store();
        let owned: Vec<(Key, Stamp)> = store
            .tombstones()
            .filter(|(key, _)| {
                lease_of(key).is_some_and(|lease| {
                    leadership.writable_epoch(lease, store, now.time).is_some()
                })
            })
            .collect();
        let others: BTreeSet<NodeId> = store.listed().filter(|node| *node != nodes.me()).collect();

        for key in self.tombstones.ready(&others) {
            let Some(lease) = lease_of(&key) else {
                continue;
            };
            let Some(epoch) = leadership.writable_epoch(lease, replica.store(), now.time) else {
                continue;
            };
            // The confirmations answer an earlier sweep, and the key may have been written again since.
            if !owned.iter().any(|(tombstone, _)| *tombstone == key) {
                continue;
            }

            // Records of the catalog change only by a write that the voters decide.
            if is_catalog(&key) {
                proposer.collect(key);
            } else {
                let stamp = leadership.next_stamp(lease, epoch, replica.store());
                replica.collect(key, stamp, outbox);
            }
        }

        self.tombstones.track(owned.into_iter());
        for node in others {
            let asked = self.tombstones.unconfirmed_by(node);
            if !asked.is_empty() && nodes.is_connected(node) {
                outbox.send_bulk(node, PeerMessage::Tombstones { asked });
            }
        }
    }
}

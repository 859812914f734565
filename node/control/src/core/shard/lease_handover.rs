//! Lease handover: restamps the records of a shard with the epoch of its new holder.
//!
//! The records of a shard have to carry the epoch of its current holder. Writing them again would send all
//! tasks to all nodes, as version 0.1 does with its first plans. So the holder sends the digest of the records,
//! and each node that has the same ones gives them the new stamp itself. Equal digests mean equal bodies, so there are
//! never two different records under one stamp. A node with another digest compares its state with the holder's.

use shoal_protocol::lease::LeaseId;
use shoal_protocol::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::token::Role;
use shoal_protocol::value::{Claim, TemplateRef, Value};
use shoal_protocol::{Key, Level, NodeId, Stamp};

use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::store::Store;
use crate::store::key_kinds::lease_of;

/// Tells all nodes that this one holds the lease of a shard from now on.
pub(crate) fn claim_shard(
    lease: LeaseId,
    epoch: u64,
    replica: &mut Replica,
    nodes: &Nodes,
    outbox: &mut Outbox,
) {
    let store = replica.store();
    let stamp = Stamp {
        lineage: store.lineage_id(),
        epoch,
        seq: 0,
    };
    if store.level() < Level::STAR {
        let claim = Value::Claim(Claim {
            lease,
            holder: replica.me(),
        });
        return replica.write(Key::Claim(lease), stamp, Some(&claim), outbox);
    }
    let (keys, digest) = inherited_records(store, lease, stamp);
    restamp(replica.me(), lease, stamp, &keys, replica, outbox);
    outbox.broadcast(
        nodes.connected().keys().copied(),
        PeerMessage::Inherited {
            lease,
            stamp,
            digest,
        },
    );
}

/// Handles the claim of another manager.
pub(crate) fn handle_claim(
    holder: NodeId,
    lease: LeaseId,
    stamp: Stamp,
    digest: u128,
    replica: &mut Replica,
    sessions: &mut SyncSessions,
    outbox: &mut Outbox,
) {
    let store = replica.store();
    let is_outdated = store.claim(lease).is_some_and(|(known, _)| known > stamp);
    if lease == LeaseId::CATALOG || stamp.lineage != store.lineage_id() || is_outdated {
        return;
    }
    let (mut keys, own) = inherited_records(store, lease, stamp);
    if own != digest {
        keys.clear();
        sessions.request(holder);
    }
    restamp(holder, lease, stamp, &keys, replica, outbox);
}

/// Writes the claim of a holder, and gives its stamp to the records of these keys.
fn restamp(
    holder: NodeId,
    lease: LeaseId,
    stamp: Stamp,
    keys: &[Key],
    replica: &mut Replica,
    outbox: &mut Outbox,
) {
    let claim = Store::seal(
        Key::Claim(lease),
        stamp,
        holder,
        Some(&Value::Claim(Claim { lease, holder })),
    );
    let records = keys.iter().filter_map(|key| replica.store().record(key));
    let records = records.map(|record| Record {
        stamp,
        author: holder,
        ..record
    });
    for record in claim.into_iter().chain(records).collect::<Vec<_>>() {
        replica.receive(&record, holder, Role::Manager, outbox);
    }
}

/// Returns the keys of a shard's values that were written before `stamp`, and the digest of their records.
fn inherited_records(store: &Store, lease: LeaseId, stamp: Stamp) -> (Vec<Key>, u128) {
    let is_earlier =
        |written: Stamp| written.lineage == stamp.lineage && written.epoch < stamp.epoch;
    let keys = store
        .keys()
        .filter(|key| lease_of(key) == Some(lease) && !store.is_removed(key));
    let keys = keys.filter(|key| is_complete(store, key));
    let keys: Vec<Key> = keys
        .filter(|key| store.stamp(key).is_some_and(is_earlier))
        .copied()
        .collect();
    let digest = keys
        .iter()
        .fold(0u128, |sum, key| sum.wrapping_add(store.hash(key)));
    (keys, digest)
}

/// Returns false for a slot that the holder has to write itself: one of its templates is not shared yet, or was lost.
fn is_complete(store: &Store, key: &Key) -> bool {
    let Key::Slot(service, name) = *key else {
        return true;
    };
    let mut tasks = store
        .written_slot(service, name)
        .into_iter()
        .flat_map(|slot| &slot.tasks);
    tasks.all(|task| matches!(task.template, TemplateRef::Hash(hash) if store.shared_template(service, hash).is_some()))
}

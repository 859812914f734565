//! Lease handover: restamps the records of a shard with the epoch of its new holder.
//!
//! The records of a shard have to carry the epoch of its current holder. Rewriting them would send all tasks to all
//! nodes. Instead, the holder sends the digest of the records, and each node
//! that has the same records restamps them locally. Equal digests mean equal bodies, so there are never two different
//! records under one stamp. A node with a different digest starts an anti-entropy session with the holder.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::value::{Claim, TemplateRef, Value};
use shoal_protocol::{Key, NodeId, Stamp};
use tracing::debug;

use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::core::replication::sync_sessions::SyncSessions;
use crate::state::store::Store;
use crate::state::store::key_kinds::lease_of;

/// Announces to all nodes that this node holds the lease of a shard from now on.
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

    let (keys, digest) = inherited_records(store, lease, stamp);
    restamp(replica.me(), lease, stamp, &keys, replica, outbox);

    let message = PeerMessage::Inherited {
        lease,
        stamp,
        digest,
    };
    outbox.broadcast(nodes.connected().keys().copied(), message);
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

    let (mut keys, local_digest) = inherited_records(store, lease, stamp);
    if local_digest != digest {
        debug!(%lease, %holder, "records of the shard differ from those of its new holder; requesting a sync");
        // The claim is still recorded, so that late writes of the previous holder are refused.
        keys.clear();
        sessions.request(holder);
    }
    restamp(holder, lease, stamp, &keys, replica, outbox);
}

/// Writes the claim of a holder, and applies its stamp to the records of these keys.
fn restamp(
    holder: NodeId,
    lease: LeaseId,
    stamp: Stamp,
    keys: &[Key],
    replica: &mut Replica,
    outbox: &mut Outbox,
) {
    let claim = Value::Claim(Claim { lease, holder });
    let mut records = Vec::new();
    if let Ok(record) = Store::seal(Key::Claim(lease), stamp, holder, Some(&claim)) {
        records.push(record);
    }
    for record in keys.iter().filter_map(|key| replica.store().record(key)) {
        records.push(Record {
            stamp,
            author: holder,
            ..record
        });
    }

    for record in records {
        replica.receive(&record, holder, Role::Manager, outbox);
    }
}

/// Returns the keys of a shard's values that were written before `stamp`, and the digest of their records.
fn inherited_records(store: &Store, lease: LeaseId, stamp: Stamp) -> (Vec<Key>, u128) {
    let keys: Vec<Key> = store
        .keys()
        .filter(|key| lease_of(key) == Some(lease) && !store.is_removed(key))
        .filter(|key| is_complete(store, key) && is_of_earlier_epoch(store, key, stamp))
        .copied()
        .collect();

    let digest = keys
        .iter()
        .fold(0u128, |sum, key| sum.wrapping_add(store.hash(key)));
    (keys, digest)
}

/// Returns whether a record has the same lineage as `stamp` and an earlier epoch.
fn is_of_earlier_epoch(store: &Store, key: &Key, stamp: Stamp) -> bool {
    store
        .stamp(key)
        .is_some_and(|written| written.lineage == stamp.lineage && written.epoch < stamp.epoch)
}

/// Returns false for a slot that the holder has to write itself: one of its templates is not shared yet, or was lost.
fn is_complete(store: &Store, key: &Key) -> bool {
    let Key::Slot(service, name) = *key else {
        return true;
    };
    let Some(slot) = store.written_slot(service, name) else {
        return true;
    };

    slot.tasks.iter().all(|task| match task.template {
        TemplateRef::Hash(hash) => store.shared_template(service, hash).is_some(),
        TemplateRef::Inline(_) => false,
    })
}

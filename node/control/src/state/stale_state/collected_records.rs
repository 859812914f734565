//! Keeps a rolled-back disk from resurrecting objects whose tombstones were already collected.
//!
//! If a node has every write of the catalog up to some position and no record of a key, then any record of that key
//! from before that position was removed. The node refuses such a record. A node that still has it drops it when the
//! summary of such a manager lacks it.
//!
//! Slots are not in the catalog, but their tasks have the index of their service. From that, the holder of the shard
//! knows whether the service was removed.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::catalog::Position;
use shoal_protocol::peer::message::Summary;
use shoal_protocol::{Key, ServiceId, Stamp};

use super::excess_records::find_excess;
use crate::state::store::key_kinds::is_catalog;
use crate::state::store::{SUMMARIES_MAX, Store};

/// Returns whether a peer's record was removed and its tombstone collected. `store` is complete up to `applied`.
pub(crate) fn is_collected(store: &Store, applied: Position, key: &Key, stamp: Stamp) -> bool {
    is_covered(key, stamp, applied) && store.stamp(key).is_none()
}

/// Returns whether a service that still has slots was removed. `store` is complete up to `applied`.
pub(crate) fn is_service_gone(store: &Store, applied: Position, service: ServiceId) -> bool {
    let key = Key::Service(service);
    if store.is_removed(&key) {
        return true;
    }
    // Indexes of different lineages cannot be compared.
    if store.stamp(&key).is_some() || applied.stamp.lineage != store.lineage_id() {
        return false;
    }

    // A task with a later index may belong to a service whose record has not arrived yet.
    store
        .slots(service)
        .flat_map(|(_, slot)| &slot.tasks)
        .all(|task| task.index <= applied.index)
}

/// Returns the keys of local records that were collected, according to the summary of a peer that has this role and
/// every write up to `applied`.
pub(crate) fn collected_by_peer(
    store: &Store,
    role: Role,
    applied: Position,
    buckets: &[u16],
    summaries: &[Summary],
) -> Vec<Key> {
    // A summary of the maximum length may have been truncated.
    if role != Role::Manager || summaries.len() >= SUMMARIES_MAX {
        return Vec::new();
    }

    let mut collected = Vec::new();
    for (key, (_, theirs)) in find_excess(store, buckets, summaries, |_| false) {
        if theirs.is_none()
            && let Some(stamp) = store.stamp(&key)
            && is_covered(&key, stamp, applied)
        {
            collected.push(key);
        }
    }
    collected
}

/// Returns whether a state that is complete up to `applied` has this record or something newer, unless that was
/// collected.
fn is_covered(key: &Key, stamp: Stamp, applied: Position) -> bool {
    is_catalog(key)
        && key.is_collectable()
        && stamp.lineage == applied.stamp.lineage
        && stamp <= applied.stamp
}

//! The rules for changing the cluster's settings and keys.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId};

use super::{PlannedWrite, WriteVersion, objects};
use crate::state::store::Store;

pub(super) fn update_cluster(
    cluster: &ClusterObject,
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let Some(current) = store.cluster() else {
        return Err(WriteError::NotFound(
            "the cluster has no settings yet".to_owned(),
        ));
    };
    if current.id != cluster.id {
        return Err(WriteError::Invalid(
            "a cluster's identity cannot be changed".to_owned(),
        ));
    }
    if current.index != cluster.index {
        return Err(WriteError::OutOfSequence);
    }
    objects::check_named(cluster, current, store)?;

    // The root certificate and the managers' key are always replaced together, as one key generation.
    let is_new_root = current.root_pem != cluster.root_pem;
    let key_generation = if is_new_root {
        current.key_generation + 1
    } else {
        current.key_generation
    };
    if cluster.key_generation != key_generation {
        return Err(WriteError::Invalid(
            "a new root needs the next key generation".to_owned(),
        ));
    }
    if is_new_root {
        check_new_key_owners(cluster, store)?;
    }

    // `lock` numbers the unlock keys from 1, so 0 means that there has been none.
    let is_same_or_next_lock = (current.lock..=current.lock + 1).contains(&cluster.lock);
    let lacks_unlock_key = cluster.settings.auto_lock && cluster.lock == 0;
    if !is_same_or_next_lock || lacks_unlock_key {
        return Err(WriteError::Invalid(
            "a new unlock key needs the next number".to_owned(),
        ));
    }

    let cluster = ClusterObject {
        index: at.index,
        created: current.created,
        updated: at.wall,
        ..cluster.clone()
    };
    Ok(PlannedWrite::one(
        Key::Cluster,
        Some(Value::Cluster(cluster)),
        at.index,
    ))
}

/// Refuses new keys that too few managers would get. Roles may have changed since the keys were created.
fn check_new_key_owners(cluster: &ClusterObject, store: &Store) -> Result<(), WriteError> {
    let managers: Vec<NodeId> = store
        .nodes()
        .filter(|(_, _, spec)| spec.role == Role::Manager)
        .map(|(node, ..)| node)
        .collect();

    // Without the keys, a manager could not order writes.
    if managers.iter().any(|node| !cluster.keys.contains_key(node)) {
        return Err(WriteError::Precondition(
            "a manager was added after the keys were created; create them again".to_owned(),
        ));
    }

    // This write survives the loss of any minority of the voters, so the key has to survive it too.
    if let Some(voters) = store.voters()
        && count_key_owners(cluster, &voters.members) < voters.majority()
    {
        return Err(WriteError::Precondition(
            "fewer than a majority of the voting managers would get the new keys; create them again".to_owned(),
        ));
    }

    // A demoted node votes until it is replaced, but does not pass the key on, so all secrets would be lost.
    if count_key_owners(cluster, &managers) == 0 {
        return Err(WriteError::Precondition(
            "the managers that would get the new keys were demoted meanwhile; create the keys again".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the number of `nodes` for which the cluster object has a copy of the key.
fn count_key_owners(cluster: &ClusterObject, nodes: &[NodeId]) -> usize {
    nodes
        .iter()
        .filter_map(|node| cluster.keys.get(node))
        .filter(|key| !key.is_empty())
        .count()
}

//! Key rotation: replaces the root certificate and the managers' key when a node that knows the key stops being a
//! manager, or when a user requests it.
//!
//! The holder of the catalog lease does this, because its state has every acknowledged change of roles. It acts on the
//! state rather than on events, so a new holder continues where the last one stopped. It first requests the next key
//! generation in a single write. Then it re-encrypts, one at a time, the secrets and registry credentials that use an
//! older key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::{ClusterObject, ServiceObject};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Key, Kind, NodeId, Now, Time};
use tracing::debug;

use super::catalog::requests::Requests;
use super::event::Action;
use super::leadership::Leadership;
use super::membership::nodes::Nodes;
use super::outbox::Outbox;
use crate::lease::Leases;
use crate::state::store::Store;

/// Time after which a missing write is requested again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a pending rotation causes a warning.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// The effect of a user's change of the cluster on the unlock key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnlockKeyChange {
    /// The unlock key stays as it is, or there is none.
    Keep,
    /// A new unlock key is needed.
    Replace,
    /// The unlock key is removed.
    Drop,
}

impl UnlockKeyChange {
    /// Derives the change from whether autolock was on, whether it will be on, and whether the user wants a new key.
    pub fn decide(was_locked: bool, is_locked: bool, rotates: bool) -> Result<Self, WriteError> {
        match (was_locked, is_locked, rotates) {
            // Docker's client reports the same error before it sends the request.
            (_, false, true) => Err(WriteError::Precondition(
                "cannot rotate because autolock is not turned on".to_owned(),
            )),
            (false, true, _) | (true, true, true) => Ok(Self::Replace),
            (true, false, false) => Ok(Self::Drop),
            (true, true, false) | (false, false, false) => Ok(Self::Keep),
        }
    }
}

/// The state between two checks of the keys.
#[derive(Debug, Default)]
pub(super) struct KeyRotation {
    /// True if records that the keys depend on have changed.
    is_stale: bool,
    retry_at: Option<Time>,
    /// The time since which the rotation of the root and the managers' key has been due.
    due_since: Option<Time>,
    /// The last secret or service whose re-encryption was requested. The next check continues after it, so that one
    /// that cannot be decrypted does not block the others.
    resealed: Option<Key>,
}

impl KeyRotation {
    /// Schedules a check of the keys, because records have changed.
    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Returns a warning if a key rotation is overdue.
    pub(super) fn overdue_rotation(
        &self,
        store: &Store,
        leases: &Leases,
        now: Time,
    ) -> Option<String> {
        if now.since(self.due_since?) < OVERDUE_AFTER {
            return None;
        }

        let cause = match leases.holder(LeaseId::CATALOG) {
            Some((holder, _)) => {
                let holder = store.hostname_or_id(holder);
                format!("see the log of {holder} for the cause")
            }
            None => "there is no quorum".to_owned(),
        };
        Some(format!(
            "the rotation of the cluster's keys is overdue ({cause}); until it completes, earlier join tokens work \
             and former managers can read secrets"
        ))
    }

    /// Requests the next missing change of the keys, one at a time.
    pub(super) fn update(
        &mut self,
        me: NodeId,
        store: &Store,
        leadership: &Leadership,
        requests: &mut Requests,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let is_retry_due = self.retry_at.is_some_and(|at| at <= now.time);
        if !std::mem::take(&mut self.is_stale) && !is_retry_due {
            return;
        }
        self.retry_at = None;

        let is_due = is_rotation_due(store);
        if is_due {
            self.due_since.get_or_insert(now.time);
        } else {
            self.due_since = None;
        }

        // A holder that was just demoted must not create the next key.
        if !has_manager_spec(store, me)
            || leadership
                .writable_epoch(LeaseId::CATALOG, store, now.time)
                .is_none()
        {
            return;
        }
        let Some(cluster) = store.cluster() else {
            return;
        };

        // Only a listed manager may have the key, and only the demotion of a listed one causes a rotation.
        if let Some(updated) = with_all_managers(store, cluster) {
            debug!("adding managers to the owners of the managers' key");
            let cluster = Box::new(updated);
            requests.add_internal(Write::UpdateCluster { cluster }, now.time);
        } else if is_due {
            debug!(
                generation = cluster.key_generation,
                "requesting a key rotation"
            );
            outbox.push(Action::RotateKeys);
        } else if let Some(key) = self.next_to_reseal(store, cluster.key_generation) {
            debug!(
                ?key,
                "requesting re-encryption with the current managers' key"
            );
            self.resealed = Some(key);
            match key {
                Key::Service(service) => outbox.push(Action::ResealCredentials { service }),
                Key::Object(_, secret) => outbox.push(Action::Reseal { secret }),
                _ => {}
            }
        } else {
            return;
        }
        self.retry_at = Some(now.time + RETRY_INTERVAL);
    }

    /// Returns the next secret or service that uses a key from before `key_generation`, in round-robin order.
    fn next_to_reseal(&self, store: &Store, key_generation: u64) -> Option<Key> {
        let outdated = sealed_before(store, key_generation);
        let after = self.resealed.map_or(Bound::Unbounded, Bound::Excluded);
        let next = outdated.range((after, Bound::Unbounded)).next();
        next.or(outdated.first()).copied()
    }
}

/// Returns whether a node may have the managers' key of the generation that this node knows. The node has to be a
/// manager, and listed as an owner of that key.
///
/// That is safe even if this node's state is stale. A node that a key generation excludes is not listed as its owner. A
/// listed node that has since been demoted could have had the key before, which is why a rotation follows.
pub fn may_have_key(store: &Store, node: NodeId) -> bool {
    store
        .cluster()
        .is_some_and(|cluster| cluster.keys.contains_key(&node))
        && has_manager_spec(store, node)
}

/// Returns whether the root and the managers' key have to be rotated.
pub fn is_rotation_due(store: &Store) -> bool {
    let Some(cluster) = store.cluster() else {
        return false;
    };
    cluster.rotate
        || cluster
            .keys
            .keys()
            .any(|owner| !has_manager_spec(store, *owner))
}

/// Returns the owners of the next managers' key, with the public keys to encrypt it for. `public_key` returns `None`
/// for a manager that is not connected. That manager is listed without the key and gets it from another manager later;
/// otherwise a machine that is down would keep the former keys valid.
pub fn next_owners<T>(
    store: &Store,
    public_key: impl Fn(NodeId) -> Option<T>,
) -> BTreeMap<NodeId, Option<T>> {
    let managers = store
        .nodes()
        .filter(|(_, _, spec)| spec.role == Role::Manager);
    managers
        .map(|(node, ..)| (node, public_key(node)))
        .collect()
}

fn has_manager_spec(store: &Store, node: NodeId) -> bool {
    store
        .node_spec(node)
        .is_some_and(|spec| spec.role == Role::Manager)
}

/// Returns whether no other manager has the current managers' key. A manager that is down or has not reported its
/// status counts as having it.
pub(super) fn is_key_lost(store: &Store, nodes: &Nodes) -> bool {
    let Some(cluster) = store.cluster() else {
        return false;
    };

    let mut others = cluster
        .keys
        .keys()
        .copied()
        .filter(|&node| node != nodes.me() && has_manager_spec(store, node));
    !others.any(|node| {
        let status = store.node_status(node);
        status.is_none() || !nodes.is_alive(node) || cluster.is_key_known_to(node, status)
    })
}

/// Returns whether keys have to be rotated, or a live member still has a certificate of a former root.
pub(super) fn is_rotation_under_way(store: &Store, nodes: &Nodes) -> bool {
    let Some(cluster) = store.cluster() else {
        return false;
    };
    if is_rotation_due(store) {
        return true;
    }

    store
        .nodes()
        .filter(|(node, ..)| nodes.is_alive(*node))
        .filter_map(|(node, ..)| store.node_status(node))
        .any(|status| status.granted.key_generation < cluster.key_generation)
}

/// Returns the secrets and services that have data encrypted with a key of an earlier generation.
fn sealed_before(store: &Store, key_generation: u64) -> BTreeSet<Key> {
    let secrets = store
        .objects(Kind::Secret)
        .filter(|(_, head, _)| head.key_generation < key_generation)
        .map(|(id, ..)| Key::Object(Kind::Secret, id));
    let services = store
        .services()
        .filter(|(_, service, _)| has_credentials_before(service, key_generation))
        .map(|(id, ..)| Key::Service(id));
    secrets.chain(services).collect()
}

fn has_credentials_before(service: &ServiceObject, key_generation: u64) -> bool {
    service
        .oldest_key_generation()
        .is_some_and(|oldest| oldest < key_generation)
}

/// Returns the cluster's settings with all managers listed as owners of the key, or `None` if they are listed
/// already.
fn with_all_managers(store: &Store, cluster: &ClusterObject) -> Option<ClusterObject> {
    let managers = store
        .nodes()
        .filter(|(_, _, spec)| spec.role == Role::Manager)
        .map(|(node, ..)| node);
    let missing: Vec<NodeId> = managers
        .filter(|node| !cluster.keys.contains_key(node))
        .collect();
    if missing.is_empty() {
        return None;
    }

    let mut updated = cluster.clone();
    for node in missing {
        updated.keys.insert(node, Vec::new());
    }
    Some(updated)
}

#[cfg(test)]
mod tests;

//! Key rotation: replaces the root certificate and the managers' key when a node that knows the key stops being a
//! manager, or when a user requests it.
//!
//! The holder of the catalog lease does this, because its state has every acknowledged change of roles. It looks at the
//! state rather than at events, so a new holder continues where the last one stopped. It first requests the next key
//! generation in a single write. Then it re-encrypts, one at a time, the secrets and registry credentials that use an
//! older key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use shoal_protocol::lease::LeaseId;
use shoal_protocol::token::Role;
use shoal_protocol::value::{ClusterObject, ServiceObject};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Key, Kind, NodeId, Now, Time};

use super::catalog::requests::Requests;
use super::event::Action;
use super::leadership::Leadership;
use super::membership::nodes::Nodes;
use super::outbox::Outbox;
use crate::lease::Leases;
use crate::store::Store;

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
    /// Decides from whether managers were locked before (`was`), whether they will be (`is`), and whether the user
    /// asked for a new key.
    pub fn decide(was: bool, is: bool, rotates: bool) -> Result<Self, WriteError> {
        match (was, is, rotates) {
            // Docker's client says the same before it sends the request.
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
    /// True if records have changed on which the keys depend.
    is_stale: bool,
    retry_at: Option<Time>,
    /// The time since which the root and the managers' key have to be replaced.
    due_since: Option<Time>,
    /// The last secret or service that was to be encrypted again. The next check goes on after it, so that one that
    /// cannot be decrypted does not block the others.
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
        self.due_since
            .filter(|since| now.since(*since) >= OVERDUE_AFTER)?;
        let holder = leases
            .holder(LeaseId::CATALOG)
            .map(|(holder, _)| store.hostname_or_id(holder));
        let cause = holder.map_or_else(
            || "there is no quorum".to_owned(),
            |holder| format!("the log of {holder} says why"),
        );
        Some(format!(
            "the rotation of the cluster's keys is overdue ({cause}): until then earlier join tokens work, and \
             former managers can read secrets"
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
        let again = self.retry_at.is_some_and(|at| at <= now.time);
        if !std::mem::take(&mut self.is_stale) && !again {
            return;
        }
        let is_due = is_rotation_due(store);
        self.due_since = is_due.then(|| self.due_since.unwrap_or(now.time));
        self.retry_at = None;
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
        if let Some(noted) = with_all_managers(store, cluster) {
            requests.add_internal(
                Write::UpdateCluster {
                    cluster: Box::new(noted),
                },
                now.time,
            );
        } else if is_rotation_due(store) {
            outbox.push(Action::RotateKeys);
        } else {
            let old = sealed_before(store, cluster.key_generation);
            let after = self.resealed.map_or(Bound::Unbounded, Bound::Excluded);
            let Some(&next) = old.range((after, Bound::Unbounded)).next().or(old.first()) else {
                return;
            };
            self.resealed = Some(next);
            match next {
                Key::Service(service) => outbox.push(Action::ResealCredentials { service }),
                Key::Object(_, secret) => outbox.push(Action::Reseal { secret }),
                _ => {}
            }
        }
        self.retry_at = Some(now.time + RETRY_INTERVAL);
    }
}

/// Returns whether a node may have the managers' key of the generation that this node knows. The node has to be a
/// manager, and listed as an owner of that key.
///
/// That is safe even if this node's state is old. A node that a key generation excludes is not listed as its owner. A
/// listed node that was demoted since could have had the key before; that is why the next generation is on its way.
pub fn may_have_key(store: &Store, node: NodeId) -> bool {
    store
        .cluster()
        .is_some_and(|cluster| cluster.keys.contains_key(&node))
        && has_manager_spec(store, node)
}

/// Returns whether the root and the managers' key have to be replaced.
pub fn is_rotation_due(store: &Store) -> bool {
    let is_former_manager = |node: &NodeId| !has_manager_spec(store, *node);
    store
        .cluster()
        .is_some_and(|cluster| cluster.rotate || cluster.keys.keys().any(is_former_manager))
}

/// Returns the managers that are to own the next managers' key, with the public keys to encrypt it for. `public_key`
/// does not know that of a manager which is not connected. Such a one is listed without the key and gets it from
/// another manager later: otherwise a machine that is down would keep the former keys in force.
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
    let may_have_it = |node: &NodeId| {
        let reported = store.node_status(*node);
        reported.is_none() || !nodes.is_alive(*node) || cluster.is_key_known_to(*node, reported)
    };
    let others = cluster
        .keys
        .keys()
        .filter(|node| **node != nodes.me() && has_manager_spec(store, **node));
    !others.into_iter().any(may_have_it)
}

/// Returns whether keys have to be replaced, or a live member still has a certificate of a former root.
pub(super) fn is_rotation_under_way(store: &Store, nodes: &Nodes) -> bool {
    let Some(cluster) = store.cluster() else {
        return false;
    };
    let lags = |node| {
        store
            .node_status(node)
            .is_some_and(|status| status.granted.key_generation < cluster.key_generation)
    };
    is_rotation_due(store)
        || store
            .nodes()
            .any(|(node, ..)| nodes.is_alive(node) && lags(node))
}

/// Returns the secrets and services that have data encrypted with a key of an earlier generation.
fn sealed_before(store: &Store, key_generation: u64) -> BTreeSet<Key> {
    let secrets = store
        .objects(Kind::Secret)
        .filter(|(_, head, _)| head.key_generation < key_generation);
    let secrets = secrets.map(|(id, ..)| Key::Object(Kind::Secret, id));
    let is_old = |service: &ServiceObject| {
        service
            .oldest_key_generation()
            .is_some_and(|oldest| oldest < key_generation)
    };
    let services = store.services().filter(|(_, service, _)| is_old(service));
    secrets
        .chain(services.map(|(id, ..)| Key::Service(id)))
        .collect()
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
    let mut noted = (!missing.is_empty()).then(|| cluster.clone())?;
    noted
        .keys
        .extend(missing.into_iter().map(|node| (node, Vec::new())));
    Some(noted)
}

#[cfg(test)]
mod tests;

//! Decides which nodes act as managers.
//!
//! A node acts as a manager if both its certificate and its record in the replicated state say so. Users change the
//! record; the node then gets a matching certificate. There are two exceptions:
//!
//! - A demoted manager remains one until it has been replaced as a voter, because its vote is needed for that change.
//! - A certificate that is newer than the known record of its node decides alone. Otherwise a node that was away while
//!   all managers were replaced would trust none of them.
//!
//! A certificate that a former root signed proves no role, because that root's key may be known to others. A listed
//! member is still admitted with such a certificate, as its own key proves its identity. Its role then depends on its
//! record alone.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::lease::{SetVersion, VoterSet};
use shoal_protocol::write::WriteError;

use super::nodes::Nodes;
use crate::core::event::Trust;
use crate::state::stale_state::stray_lineages::LocalRole;
use crate::state::store::Store;

/// The roles of all nodes, as this node sees them. They follow from the replicated state, the certificates that nodes
/// have presented, and the voters.
#[derive(Debug, Clone, Copy)]
pub struct Roles<'a> {
    store: &'a Store,
    nodes: &'a Nodes,
    voters: &'a VoterSet,
}

impl<'a> Roles<'a> {
    pub(crate) fn new(store: &'a Store, nodes: &'a Nodes, voters: &'a VoterSet) -> Self {
        Self {
            store,
            nodes,
            voters,
        }
    }

    /// Returns the role in which a node acts, according to the last certificate that it presented.
    pub fn role_of(self, node: NodeId) -> Role {
        if self.is_manager(node) {
            Role::Manager
        } else {
            Role::Worker
        }
    }

    /// Returns whether a node acts as a manager, according to the last certificate that it presented.
    pub fn is_manager(self, node: NodeId) -> bool {
        self.nodes
            .certificate(node)
            .is_some_and(|granted| self.is_manager_by(node, granted))
    }

    /// Returns whether a node with this certificate acts as a manager.
    pub fn is_manager_by(self, node: NodeId, granted: RoleGrant) -> bool {
        granted.role == Role::Manager
            && !self.store.is_banned(node)
            && (self.desired_role(node, granted) == Role::Manager || self.is_voter(node))
    }

    /// Returns the connected nodes that act as managers.
    pub(crate) fn connected_managers(self) -> BTreeSet<NodeId> {
        self.nodes
            .managers()
            .filter(|peer| self.is_manager(*peer))
            .collect()
    }

    /// Returns the role of this node in decisions about stray lineages.
    pub(crate) fn local_role(self) -> LocalRole {
        let me = self.nodes.me();
        match self.role_of(me) {
            Role::Worker => LocalRole::Worker,
            Role::Manager if self.voters.members == [me] => LocalRole::OnlyVoter,
            Role::Manager => LocalRole::Manager,
        }
    }

    /// Returns whether users want a node to be a manager, as far as this node knows.
    pub(crate) fn is_wanted_as_manager(self, node: NodeId) -> bool {
        self.nodes
            .certificate(node)
            .is_some_and(|granted| self.desired_role(node, granted) == Role::Manager)
    }

    /// Returns the role that users assigned to a node: the role in its record, unless its certificate is newer than the
    /// record.
    fn desired_role(self, node: NodeId, granted: RoleGrant) -> Role {
        let has_former_root = self
            .store
            .cluster()
            .is_some_and(|cluster| granted.key_generation < cluster.key_generation);
        match (self.store.node(node), self.store.node_spec(node)) {
            (Some(record), Some(spec)) if has_former_root || record.index >= granted.index => {
                spec.role
            }
            // A certificate of a former root proves no role, and there is no readable record to confirm one.
            (None, _) | (_, None) if has_former_root => Role::Worker,
            _ => granted.role,
        }
    }

    /// Returns whether a node is a voter, or was a voter of the previous set while the current one is not in place yet.
    pub(crate) fn is_voter(self, node: NodeId) -> bool {
        self.voters.contains(node)
            || (self.voters.previous.contains(&node) && !self.are_voters_in_place())
    }

    /// Returns whether a majority of the voters has reported that it caught up with the previous voters.
    fn are_voters_in_place(self) -> bool {
        let ready = self
            .voters
            .members
            .iter()
            .filter(|voter| self.reported_voter_set(**voter) >= self.voters.version);
        ready.count() >= self.voters.majority()
    }

    /// Returns the voter set under which a node reports that it is ready to vote; 0 if there is none.
    fn reported_voter_set(self, node: NodeId) -> SetVersion {
        self.store
            .node_status(node)
            .map_or(0, |status| status.votes)
    }

    /// Returns whether this node needs a new certificate: for a different role, or from a newer root.
    pub fn is_outdated(self) -> bool {
        let granted = self.nodes.local_certificate();
        let key_generation = self
            .store
            .cluster()
            .map_or(0, |cluster| cluster.key_generation);
        self.wanted() != granted.role || granted.key_generation < key_generation
    }

    /// Returns the role that this node's certificate should have.
    pub fn wanted(self) -> Role {
        let me = self.nodes.me();
        let granted = self.nodes.local_certificate();
        let is_needed = granted.role == Role::Manager && self.is_voter(me);
        if is_needed {
            Role::Manager
        } else {
            self.desired_role(me, granted)
        }
    }

    /// Returns the number of the unlock key with which this node should encrypt its keys on disk, or `None` if it
    /// should not. Only managers encrypt them.
    pub fn wanted_lock(self) -> Option<u64> {
        if self.wanted() != Role::Manager {
            return None;
        }
        self.store.cluster()?.wanted_lock()
    }

    /// Returns the error for a request that only managers accept, with the addresses of the live managers.
    pub fn not_manager(self) -> WriteError {
        let managers = self
            .store
            .nodes()
            .filter(|(_, _, spec)| spec.role == Role::Manager)
            .map(|(node, ..)| node);
        let managers = managers.filter(|node| self.nodes.is_alive(*node));
        let addresses = managers.filter_map(|node| self.store.node_status(node)?.address);
        WriteError::NotManager {
            managers: addresses.map(|address| address.to_string()).collect(),
        }
    }

    /// Returns the rules for admitting nodes.
    pub(crate) fn trust(self) -> Trust {
        let mut listed = BTreeMap::new();
        for (node, _, spec) in self.store.nodes() {
            // A demoted manager keeps its role for as long as its vote is needed.
            let role = if self.is_voter(node) {
                Role::Manager
            } else {
                spec.role
            };
            listed.insert(node, role);
        }

        match self.store.cluster() {
            None => Trust {
                listed,
                level: self.store.level(),
                ..Trust::default()
            },
            Some(cluster) => Trust {
                level: self.store.level(),
                key_generation: cluster.key_generation,
                root_pem: cluster.root_pem.clone(),
                former_roots: cluster.former_roots.clone(),
                listed,
            },
        }
    }
}

/// Returns whether a node that is listed as a manager presents a worker's certificate from an unknown root. In that
/// case it was demoted while this node was away, and may be the only node that can vouch for the current root. Trusting
/// it gives it no additional power, because it could claim any role in a certificate that cannot be verified.
pub(crate) fn vouches_for_root(store: &Store, nodes: &Nodes, node: NodeId) -> bool {
    // The key generation is 0 if the root that signed the certificate is unknown.
    let is_unverified_worker = nodes
        .certificate(node)
        .is_some_and(|granted| granted.key_generation == 0 && granted.role == Role::Worker);
    is_unverified_worker
        && store
            .node_spec(node)
            .is_some_and(|spec| spec.role == Role::Manager)
}

//! Decides which nodes act as managers.
//!
//! A node acts as a manager if both its certificate and its record in the replicated state say so. Users change the
//! record; the node then gets a matching certificate. There are two exceptions:
//!
//! - A manager that was demoted continues until the voters have been replaced without it, because its vote is needed
//!   for that.
//! - A certificate that is newer than the known record of its node counts alone. Otherwise a node that was away while
//!   all managers were replaced would trust none of them.
//!
//! A certificate that a former root signed proves no role, because that root's key may be known to others. A listed
//! member is still admitted with such a certificate, as its own key proves its identity. Its role then depends on its
//! record alone.

use std::collections::BTreeSet;

use shoal_protocol::NodeId;
use shoal_protocol::lease::VoterSet;
use shoal_protocol::spec::NodeSpec;
use shoal_protocol::token::{Role, RoleGrant};
use shoal_protocol::write::WriteError;

use super::nodes::Nodes;
use crate::core::event::Trust;
use crate::stale_state::stray_lineages::LocalRole;
use crate::store::Store;

/// The roles of all nodes, as this node sees them. They follow from the replicated state, the certificates that nodes
/// have shown, and the voters.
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

    /// Returns the role in which a node acts, according to the last certificate that it showed.
    pub fn role_of(self, node: NodeId) -> Role {
        if self.is_manager(node) {
            Role::Manager
        } else {
            Role::Worker
        }
    }

    /// Returns whether a node acts as a manager, according to the last certificate that it showed.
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

    /// Returns the role that users gave a node. Its record tells the role, unless its certificate is newer than the
    /// record.
    fn desired_role(self, node: NodeId, granted: RoleGrant) -> Role {
        let is_former = self
            .store
            .cluster()
            .is_some_and(|cluster| granted.key_generation < cluster.key_generation);
        match (self.store.node(node), self.store.node_spec(node)) {
            (Some(record), Some(spec)) if is_former || record.index >= granted.index => spec.role,
            (None, _) | (_, None) if is_former => Role::Worker,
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
        let is_ready = |voter: &&NodeId| {
            let reported = self
                .store
                .node_status(**voter)
                .map_or(0, |status| status.votes);
            reported >= self.voters.version
        };
        self.voters.members.iter().filter(is_ready).count() >= self.voters.majority()
    }

    /// Returns whether this node needs another certificate: for another role, or from a later root.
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
        self.store
            .cluster()
            .filter(|_| self.wanted() == Role::Manager)?
            .wanted_lock()
    }

    /// Returns the error for a request that only managers take, with the addresses of the live managers.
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
        let role = |node, spec: &NodeSpec| {
            if self.is_voter(node) {
                Role::Manager
            } else {
                spec.role
            }
        };
        let listed = self
            .store
            .nodes()
            .map(|(node, _, spec)| (node, role(node, spec)))
            .collect();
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

/// Returns whether a node that is listed as a manager shows a worker's certificate of an unknown root. It was
/// demoted while this node was away then, and may be the only one that can vouch for the current root. Believing
/// it gives it no more power than it has: in a certificate that cannot be verified, it could claim any role.
pub(crate) fn vouches_for_root(store: &Store, nodes: &Nodes, node: NodeId) -> bool {
    let is_unverified_worker =
        |granted: RoleGrant| granted.key_generation == 0 && granted.role == Role::Worker;
    nodes.certificate(node).is_some_and(is_unverified_worker)
        && store
            .node_spec(node)
            .is_some_and(|spec| spec.role == Role::Manager)
}

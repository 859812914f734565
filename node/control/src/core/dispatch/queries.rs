//! Read-only access to a node's decisions.

use std::time::Duration;

use shoal_protocol::catalog::Position;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::token::Role;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{NodeId, TaskId, Time};

use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::Roles;
use crate::core::{Control, LeftBehind};
use crate::lease::Leases;
use crate::overlay::Attachment;
use crate::store::Store;

/// The parts that others may read.
impl Control {
    /// Returns the replicated state as this node knows it.
    pub fn store(&self) -> &Store {
        self.replica.store()
    }

    /// Returns the other nodes as this node sees them: their connections, addresses and health.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns the leases and the voters, as far as this node knows them.
    pub fn leases(&self) -> &Leases {
        self.leadership.leases()
    }

    /// Returns the status that this node reports of itself.
    pub fn own_status(&self) -> &NodeStatus {
        self.own.get()
    }

    /// Returns the roles in which nodes act.
    pub fn roles(&self) -> Roles<'_> {
        Roles::new(self.replica.store(), &self.nodes, self.leadership.voters())
    }
}

/// Single facts about this node.
impl Control {
    /// Returns the ID of this node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the role in which this node acts.
    pub fn role(&self) -> Role {
        self.roles().role_of(self.me)
    }

    /// Returns the changes that this node had and that were lost in recoveries.
    pub fn left_behind(&self) -> Option<&LeftBehind> {
        self.replica.left_behind()
    }

    /// Returns whether this node was removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Returns the number of events that left decisions for the next event. It should stay 0.
    pub fn unsettled_events(&self) -> u64 {
        self.unsettled
    }

    /// Returns whether a majority of the voters was reachable recently. Workers do not contact the voters, so they
    /// decide by which nodes are alive.
    pub fn has_quorum(&self, now: Time) -> bool {
        if self.role() == Role::Manager {
            return self.leases().has_quorum(now);
        }
        !self.leases().voters().members.is_empty() && self.nodes.hears_majority()
    }

    /// Returns the epoch of a lease if this node holds it and has caught up, so that it may write under the lease.
    pub fn uses(&self, lease: LeaseId, now: Time) -> Option<u64> {
        self.leadership.uses(lease, self.replica.store(), now)
    }

    /// Returns the position up to which this node has every write of the catalog.
    pub fn applied(&self) -> Position {
        self.replica.applied()
    }

    /// Returns the last digest that a node sent, or this node's current digest for this node itself.
    pub fn digest_of(&self, node: NodeId) -> Option<u128> {
        if node == self.me { Some(self.replica.store().digest()) } else { self.repair.digest_of(node) }
    }

    /// Returns the longest time for which the replicated state of a connected node has differed from this node's state.
    pub fn disagrees_for(&self, now: Time) -> Duration {
        self.repair.disagrees_for(now)
    }

    /// Returns the reason why this node's disk accepts no records, or `None` if it accepts them.
    pub fn storage_refusal(&self) -> Option<&str> {
        self.outbox.disk_errors().full()
    }

    /// Returns the addresses that are reserved for a standalone container, or the reason why it has to wait. `None` if
    /// there is no reservation, or not any more.
    pub fn reserved(&self, id: TaskId) -> Option<&Result<Vec<Attachment>, String>> {
        self.tasks.reserved(id)
    }
}

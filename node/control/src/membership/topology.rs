//! The cluster's topology, mesh or star: decides which nodes keep links to each other, and which watch each other
//! closely. All nodes with the same members compute the same result.
//!
//! A small cluster is a *mesh*: all nodes are linked. A larger one is a *star*: its managers are linked to all nodes,
//! and a worker only to the managers and to its neighbours on a ring. Such a worker is a *spoke*. It learns about the
//! other nodes from a manager, and is linked to them only while it has traffic for them.
//!
//! If there are many managers, only the voters are hubs, and the others are spokes like workers.

use std::collections::BTreeSet;

use shoal_protocol::NodeId;

/// Default for the number of nodes up to which a cluster is a mesh.
pub const MESH_LIMIT_DEFAULT: usize = 32;

/// Number of nodes up to which spokes that have lost all hubs link to each other, so that they can cover for them.
pub const FALLBACK_MESH_MAX: usize = 128;

/// Cluster size up to which a node watches all of its links closely.
const FULL_WATCH_MAX: usize = 10;

/// Number of nodes that each one watches closely in a larger cluster: the next ones on the ring.
const WATCHED: usize = 3;

/// The links of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The members except `hubs`, in the order of their IDs.
    ring: Vec<NodeId>,
    /// The managers of a star; empty in a mesh.
    hubs: BTreeSet<NodeId>,
}

/// Collects the members of a mesh.
impl FromIterator<NodeId> for Topology {
    fn from_iter<I: IntoIterator<Item = NodeId>>(members: I) -> Self {
        Self::star(members.into_iter().collect(), BTreeSet::new())
    }
}

impl Topology {
    /// Returns the topology of a cluster. It is a star if it has more than `mesh_limit` members.
    pub fn new(
        members: BTreeSet<NodeId>,
        mesh_limit: usize,
        is_hub: impl Fn(NodeId) -> bool,
    ) -> Self {
        if members.len() <= mesh_limit {
            return members.into_iter().collect();
        }

        let hubs: BTreeSet<NodeId> = members
            .iter()
            .copied()
            .filter(|node| is_hub(*node))
            .collect();
        Self::star(members, hubs)
    }

    fn star(members: BTreeSet<NodeId>, hubs: BTreeSet<NodeId>) -> Self {
        Self {
            ring: members.difference(&hubs).copied().collect(),
            hubs,
        }
    }

    /// Returns all members.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.hubs.iter().chain(&self.ring).copied()
    }

    /// Returns the number of members.
    pub fn size(&self) -> usize {
        self.hubs.len() + self.ring.len()
    }

    /// Returns whether the cluster is a star.
    pub fn is_star(&self) -> bool {
        !self.hubs.is_empty()
    }

    /// Returns the managers to which all nodes of a star are linked.
    pub fn hubs(&self) -> &BTreeSet<NodeId> {
        &self.hubs
    }

    /// Returns whether a node is one of those managers.
    pub fn is_hub(&self, node: NodeId) -> bool {
        self.hubs.contains(&node)
    }

    /// Returns whether a node is a member that keeps links to a few others only.
    pub fn is_spoke(&self, node: NodeId) -> bool {
        self.is_star() && self.ring.binary_search(&node).is_ok()
    }

    /// Returns whether two members keep a link.
    pub fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        !self.is_spoke(one)
            || !self.is_spoke(other)
            || self.precedes(one, other)
            || self.precedes(other, one)
    }

    /// Returns whether every node watches all of its links closely.
    pub fn are_all_watched(&self) -> bool {
        self.size() <= FULL_WATCH_MAX
    }

    /// Returns whether one member watches another closely.
    pub fn watches(&self, watcher: NodeId, node: NodeId) -> bool {
        if self.are_all_watched() {
            self.is_member(watcher) && self.is_member(node) && self.are_linked(watcher, node)
        } else {
            (self.is_hub(watcher) && self.is_hub(node)) || self.precedes(watcher, node)
        }
    }

    /// Returns whether a node is a member.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.is_hub(node) || self.ring.binary_search(&node).is_ok()
    }

    /// Returns whether a node is among the [`WATCHED`] successors of `first` on the ring. Always false in a small
    /// cluster, which uses no ring.
    fn precedes(&self, first: NodeId, node: NodeId) -> bool {
        let (Ok(from), Ok(to)) = (
            self.ring.binary_search(&first),
            self.ring.binary_search(&node),
        ) else {
            return false;
        };

        let distance = (to + self.ring.len() - from) % self.ring.len();
        !self.are_all_watched() && (1..=WATCHED).contains(&distance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster whose first three nodes are managers.
    fn cluster(size: u128, mesh_limit: usize) -> Topology {
        Topology::new((1..=size).map(NodeId).collect(), mesh_limit, |node| {
            node.0 <= 3
        })
    }

    fn links(topology: &Topology, of: u128) -> Vec<u128> {
        let near = topology
            .members()
            .filter(|node| node.0 != of && topology.are_linked(NodeId(of), *node));
        near.map(|node| node.0).collect()
    }

    #[test]
    fn the_links_of_a_worker_do_not_grow_with_the_cluster() {
        for size in [33, 100, 1000] {
            let topology = cluster(size, MESH_LIMIT_DEFAULT);
            assert_eq!(links(&topology, 5), [1, 2, 3, 4, 6, 7, 8, size - 1, size]);
            assert_eq!(links(&topology, 2).len() as u128, size - 1);
            for node in topology.members() {
                let watchers = topology
                    .members()
                    .filter(|other| *other != node && topology.watches(*other, node));
                assert_eq!(
                    watchers.count(),
                    if node.0 <= 3 { 2 } else { WATCHED },
                    "{node} of {size}"
                );
            }
        }
        assert_eq!(links(&cluster(32, MESH_LIMIT_DEFAULT), 5).len(), 31);
    }

    #[test]
    fn managers_of_a_small_star_watch_all_workers() {
        let topology = cluster(6, 3);
        assert_eq!(links(&topology, 5), [1, 2, 3]);
        assert!(topology.watches(NodeId(1), NodeId(5)) && !topology.watches(NodeId(4), NodeId(5)));
    }
}

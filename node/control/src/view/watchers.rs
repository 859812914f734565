//! Decides which node watches which other closely. All nodes with the same list of members come to the same result.

use shoal_protocol::NodeId;

/// Cluster size up to which every node watches all others closely.
const FULL_WATCH_MAX: usize = 16;

/// Number of nodes that each one watches closely in a larger cluster: the next ones in the order of IDs.
const WATCHED: usize = 3;

/// The members as a ring, in the order of their IDs.
#[derive(Debug, Default)]
pub(super) struct Watchers(Vec<NodeId>);

impl Watchers {
    pub(super) fn of(members: impl Iterator<Item = NodeId>) -> Self {
        let mut ring: Vec<NodeId> = members.collect();
        ring.sort_unstable();
        ring.dedup();
        Self(ring)
    }

    /// Returns whether every node watches all others closely.
    pub(super) fn are_all(&self) -> bool {
        self.0.len() <= FULL_WATCH_MAX
    }

    /// Returns whether one member watches another closely.
    pub(super) fn watches(&self, watcher: NodeId, node: NodeId) -> bool {
        let (Ok(from), Ok(to)) = (self.0.binary_search(&watcher), self.0.binary_search(&node)) else { return false };
        self.are_all() || (1..=WATCHED).contains(&((to + self.0.len() - from) % self.0.len()))
    }
}

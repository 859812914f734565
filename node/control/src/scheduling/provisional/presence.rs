//! Measures how long a node has had a quorum or none, and how long each other node has been reachable or unreachable.
//!
//! Without a quorum the failure detector declares no node failed, so these durations are the only evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

use super::COVER_AFTER;
use crate::membership::view::Health;

/// Whether a condition holds, and since when.
#[derive(Debug, Clone, Copy)]
struct Streak {
    holds: bool,
    since: Time,
}

impl Streak {
    fn next(before: Option<Self>, holds: bool, now: Time) -> Self {
        match before {
            Some(before) if before.holds == holds => before,
            Some(_) | None => Self { holds, since: now },
        }
    }
}

/// The quorum and the other nodes, as of the last observation.
#[derive(Debug)]
pub struct Presence {
    now: Time,
    quorum: Streak,
    /// Each member's health, and whether it is reachable.
    nodes: BTreeMap<NodeId, (Health, Streak)>,
}

impl Presence {
    /// Starts without a quorum.
    pub fn new(now: Time) -> Self {
        Self {
            now,
            quorum: Streak::next(None, false, now),
            nodes: BTreeMap::new(),
        }
    }

    /// Records whether there is a quorum now.
    pub fn observe_quorum(&mut self, has_quorum: bool, now: Time) {
        self.now = now;
        self.quorum = Streak::next(Some(self.quorum), has_quorum, now);
    }

    /// Records the health of all members, and forgets other nodes. A node that only others reach counts as reachable.
    pub fn observe_nodes(
        &mut self,
        members: impl Iterator<Item = (NodeId, Health)>,
        reached_by_others: &[NodeId],
    ) {
        let mut nodes = BTreeMap::new();
        for (node, health) in members {
            let is_reachable = match health {
                Health::Alive | Health::Restarting { .. } | Health::Incompatible => true,
                Health::Suspect => reached_by_others.contains(&node),
                Health::Unknown | Health::Failed | Health::Left => false,
            };
            let before = self.nodes.get(&node).map(|(_, reachable)| *reachable);
            nodes.insert(node, (health, Streak::next(before, is_reachable, self.now)));
        }

        self.nodes = nodes;
    }

    /// Forgets the nodes, as they are not observed while there is a quorum and no provisional task.
    pub fn forget_nodes(&mut self) {
        self.nodes.clear();
    }

    /// Returns how long there has been a quorum; `None` if there is none.
    pub fn with_quorum_for(&self) -> Option<Duration> {
        self.quorum.holds.then(|| self.now.since(self.quorum.since))
    }

    /// Returns how long there has been no quorum; zero if there is one.
    pub fn without_quorum_for(&self) -> Duration {
        if self.quorum.holds {
            Duration::ZERO
        } else {
            self.now.since(self.quorum.since)
        }
    }

    /// Returns the health of a node. One that is not a member counts as having left.
    pub(super) fn health(&self, node: NodeId) -> Health {
        self.nodes
            .get(&node)
            .map_or(Health::Left, |(health, _)| *health)
    }

    /// Returns how long a node has been reachable; `None` if it is not.
    pub(super) fn reachable_for(&self, node: NodeId) -> Option<Duration> {
        let (_, reachable) = self.nodes.get(&node)?;
        reachable.holds.then(|| self.now.since(reachable.since))
    }

    /// Returns how long a node has been unreachable; zero if it is reachable.
    pub(super) fn silent_for(&self, node: NodeId) -> Duration {
        match self.nodes.get(&node) {
            // A node that is not a member counts as lost, whatever the grace period.
            None => Duration::MAX,
            Some((_, reachable)) if reachable.holds => Duration::ZERO,
            Some((_, reachable)) => self.now.since(reachable.since),
        }
    }

    /// Returns the nodes that count as lost although no quorum has declared them failed.
    pub fn lost_without_quorum(&self) -> BTreeSet<NodeId> {
        if self.quorum.holds {
            return BTreeSet::new();
        }
        self.nodes
            .keys()
            .copied()
            .filter(|node| self.is_lost(*node))
            .collect()
    }

    /// Returns whether a node has been unreachable for so long that others cover for it.
    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.silent_for(node) >= COVER_AFTER
    }
}

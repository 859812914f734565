//! Measures for how long a node has had a quorum or none, and for how long it has heard each other node or not.
//!
//! Without a quorum the failure detector declares nobody failed, so the time of a silence is all that there is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

use super::COVER_AFTER;
use crate::view::Health;

/// Whether something holds, and since when.
#[derive(Debug, Clone, Copy)]
struct Streak {
    holds: bool,
    since: Time,
}

impl Streak {
    fn next(before: Option<Self>, holds: bool, now: Time) -> Self {
        before
            .filter(|before| before.holds == holds)
            .unwrap_or(Self { holds, since: now })
    }
}

/// The quorum and the other nodes, as of the last observation.
#[derive(Debug)]
pub struct Presence {
    now: Time,
    quorum: Streak,
    /// Each member's health, and whether it is heard.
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

    /// Notes whether there is a quorum now.
    pub fn observe_quorum(&mut self, has_quorum: bool, now: Time) {
        self.now = now;
        self.quorum = Streak::next(Some(self.quorum), has_quorum, now);
    }

    /// Notes the health of all members, and forgets other nodes. One that only others reach counts as heard.
    pub fn observe_nodes(
        &mut self,
        members: impl Iterator<Item = (NodeId, Health)>,
        reached_by_others: &[NodeId],
    ) {
        let observe = |(node, health): (NodeId, Health)| {
            let is_heard = match health {
                Health::Alive | Health::Restarting { .. } | Health::Incompatible => true,
                Health::Suspect => reached_by_others.contains(&node),
                Health::Unknown | Health::Failed | Health::Left => false,
            };
            let before = self.nodes.get(&node).map(|(_, heard)| *heard);
            (node, (health, Streak::next(before, is_heard, self.now)))
        };
        self.nodes = members.map(observe).collect();
    }

    /// Forgets the nodes, as they are not observed while there is a quorum and no provisional task.
    pub fn forget_nodes(&mut self) {
        self.nodes.clear();
    }

    /// Returns for how long there has been a quorum; `None` if there is none.
    pub fn with_quorum_for(&self) -> Option<Duration> {
        self.quorum.holds.then(|| self.now.since(self.quorum.since))
    }

    /// Returns for how long there has been no quorum; zero if there is one.
    pub fn without_quorum_for(&self) -> Duration {
        if self.quorum.holds {
            Duration::ZERO
        } else {
            self.now.since(self.quorum.since)
        }
    }

    /// Returns the health of a node. One that is no member has left.
    pub(super) fn health(&self, node: NodeId) -> Health {
        self.nodes
            .get(&node)
            .map_or(Health::Left, |(health, _)| *health)
    }

    /// Returns for how long a node has been heard; `None` if it is not.
    pub(super) fn heard_for(&self, node: NodeId) -> Option<Duration> {
        let (_, heard) = self.nodes.get(&node)?;
        heard.holds.then(|| self.now.since(heard.since))
    }

    /// Returns for how long a node has been silent; zero if it is heard.
    pub(super) fn silent_for(&self, node: NodeId) -> Duration {
        match self.nodes.get(&node) {
            None => Duration::MAX,
            Some((_, heard)) if heard.holds => Duration::ZERO,
            Some((_, heard)) => self.now.since(heard.since),
        }
    }

    /// Returns the nodes that count as lost although no quorum has declared them failed.
    pub fn lost_without_quorum(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes.keys().copied();
        nodes
            .filter(|node| !self.quorum.holds && self.is_lost(*node))
            .collect()
    }

    /// Returns whether a node has been silent for so long that others cover for it.
    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.silent_for(node) >= COVER_AFTER
    }
}

//! Queries on a [`View`].

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

use super::{Health, MASS_SUSPICION_WINDOW, STEADY_MIN, View};
use crate::membership::topology::Topology;

impl View {
    /// Returns a node's health. This node itself is always alive, and an unlisted node is unknown.
    pub fn health(&self, node: NodeId) -> Health {
        match self.peers.get(&node) {
            _ if node == self.me => Health::Alive,
            Some(peer) if peer.health != Health::Unknown => peer.health,
            // A spoke relies on its manager for the nodes to which it has no link, or that have not made contact yet.
            Some(_) | None => self.reported_health(node),
        }
    }

    /// Returns the nodes that are alive, including this one.
    pub fn alive(&self) -> BTreeSet<NodeId> {
        self.topology
            .members()
            .filter(|node| self.health(*node) == Health::Alive)
            .chain([self.me])
            .collect()
    }

    /// Returns the members and their links.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns whether this node is a spoke of a star.
    pub fn is_spoke(&self) -> bool {
        self.is_spoke
    }

    /// Returns the number of suspects that turned out to be alive since the last call.
    pub fn take_refuted(&mut self) -> u64 {
        std::mem::take(&mut self.refuted)
    }

    /// Returns the current interval between ticks, which is longer while the node is idle.
    pub fn tick_period(&self, now: Time) -> Duration {
        self.ticks.period(now)
    }

    /// Returns whether this node trusts its own observations: no recent tick was very late, and it is either not
    /// overloaded or its links are stable.
    pub fn is_locally_healthy(&self, now: Time) -> bool {
        self.ticks.are_on_time(now) && (!self.ticks.show_overload() || self.is_steady(now))
    }

    /// Returns whether no suspicion was raised or refuted for a while, and no more peers are suspect than alive.
    /// One suspect is always allowed, or a busy manager could never declare the failure of its only worker.
    fn is_steady(&self, now: Time) -> bool {
        now.since(self.last_flap) >= STEADY_MIN
            && self.count_peers(Health::Suspect) <= self.count_peers(Health::Alive).max(1)
    }

    fn count_peers(&self, health: Health) -> usize {
        self.peers
            .values()
            .filter(|peer| peer.health == health)
            .count()
    }

    /// Returns whether this node currently reaches a majority of the voters. One that does not may be cut off: it
    /// declares no failures, although it may hold leases for a few more seconds.
    pub fn reaches_majority(&self) -> bool {
        let alive = self
            .voters
            .iter()
            .filter(|&&node| node == self.me || self.health(node) == Health::Alive);
        self.voters.is_empty() || alive.count() > self.voters.len() / 2
    }

    /// Returns the nodes that respond to others but not to this node.
    pub fn reached_by_others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers
            .iter()
            .filter(|(_, peer)| {
                let suspicion = peer.suspicion.as_ref();
                suspicion.is_some_and(|suspicion| suspicion.is_reached_by_others)
            })
            .map(|(&node, _)| node)
    }

    /// Returns whether this node watches a peer closely.
    pub(super) fn is_watched(&self, node: NodeId, now: Time) -> bool {
        self.topology.watches(self.me, node)
            || self
                .peers
                .get(&node)
                .is_some_and(|peer| now < peer.hinted_until)
    }

    /// Returns whether most members that were alive fell silent together. In that case this node itself is probably cut
    /// off.
    pub(super) fn is_mass_suspicion(&self, now: Time) -> bool {
        let mut suspects: usize = 0;
        let mut alive: usize = 1; // this node
        for (node, peer) in &self.peers {
            if let Some(&suspected_at) = self.recent_suspects.get(node)
                && now.since(suspected_at) <= MASS_SUSPICION_WINDOW
            {
                suspects += 1;
            } else if peer.health == Health::Alive {
                alive += 1;
            }
        }

        suspects >= 2 && suspects > alive
    }
}

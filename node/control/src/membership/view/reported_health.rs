//! Failure detection on a spoke of a star, which takes the health of other nodes from a manager's reports.
//!
//! A spoke still suspects the nodes to which it keeps links, but probes none. Otherwise a thousand workers would dial
//! a lost manager at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::message::Absence;
use shoal_protocol::{NodeId, Time};

use super::{Action, Health, Peer, RESTART_MAX, ROUND_RATE_LIMIT, View};
use crate::membership::topology::Topology;

/// Time after which a spoke flags a suspect that its manager still reaches.
const UNREACHED_MAX: Duration = Duration::from_secs(10);

impl View {
    /// Returns the members that are not alive, as they are reported to spokes.
    pub fn absent(&self) -> BTreeMap<NodeId, Absence> {
        self.topology
            .members()
            .filter_map(|node| Some((node, self.health(node).absence()?)))
            .collect()
    }

    /// Returns the health of a node according to a manager.
    pub(super) fn reported_health(&self, node: NodeId) -> Health {
        if !self.is_spoke || !self.topology.is_member(node) {
            return Health::Unknown;
        }

        match self.reported.get(&node) {
            None => Health::Alive,
            Some(Absence::Unknown) => Health::Unknown,
            Some(Absence::Suspect) => Health::Suspect,
            Some(Absence::Failed) => Health::Failed,
            // The report carries no deadline, so the restart counts as just begun until the manager reports otherwise.
            Some(Absence::Restarting) => Health::Restarting {
                until: self.ticks.last() + RESTART_MAX,
            },
            Some(Absence::Left) => Health::Left,
            Some(Absence::Incompatible) => Health::Incompatible,
        }
    }

    pub(super) fn on_members(&mut self, topology: Topology, now: Time) {
        let before: Vec<_> = topology
            .members()
            .map(|node| (node, self.health(node).absence()))
            .collect();

        let me = self.me;
        let was_spoke = std::mem::replace(&mut self.is_spoke, topology.is_spoke(self.me));
        if !was_spoke {
            // A new spoke keeps its own view until a manager has reported.
            self.reported = before
                .iter()
                .filter_map(|(node, absence)| Some((*node, (*absence)?)))
                .collect();
        }

        // Only the members to which this node keeps a link are watched.
        let linked: BTreeSet<NodeId> = topology
            .members()
            .filter(|node| *node != me && topology.are_linked(me, *node))
            .collect();
        self.peers.retain(|node, _| linked.contains(node));
        self.recent_suspects.retain(|node, _| linked.contains(node));
        self.paths
            .retain(|node, _| topology.is_member(*node) || self.connected.contains(node));
        self.suspects.retain(|node| linked.contains(node));
        for node in linked {
            self.peers.entry(node).or_insert_with(|| Peer::new(now));
        }

        let quarter = u32::try_from(topology.size() / 4).unwrap_or(u32::MAX);
        self.rounds.set_burst(ROUND_RATE_LIMIT.0.max(quarter));
        self.topology = topology;
        self.emit_health_changes(before);
    }

    pub(super) fn on_reported(&mut self, mut absent: BTreeMap<NodeId, Absence>, now: Time) {
        // A manager that has just started knows less than this node.
        for (node, absence) in &mut absent {
            if *absence == Absence::Unknown
                && let Some(&known) = self.reported.get(node)
            {
                *absence = known;
            }
        }

        let named: BTreeSet<NodeId> = self.reported.keys().chain(absent.keys()).copied().collect();
        let changed: Vec<NodeId> = named
            .into_iter()
            .filter(|node| self.reported.get(node) != absent.get(node))
            .collect();
        let before = changed
            .iter()
            .map(|node| (*node, self.health(*node).absence()))
            .collect();

        self.reported = absent;
        self.emit_health_changes(before);

        // This node has its own view of the nodes to which it keeps links. Check that against the new report.
        for node in changed {
            match self.peers.get(&node).map(|peer| peer.health) {
                Some(Health::Alive) if self.reported_health(node).is_gone() => {
                    self.suspect_if_silent(node, now)
                }
                Some(Health::Suspect) => self.evaluate_suspect(node, now),
                Some(Health::Failed) if !self.reported_health(node).is_gone() => {
                    self.suspect(node, "its manager no longer reports it as gone", now)
                }
                Some(_) | None => {}
            }
        }
    }

    /// Marks a suspect as failed or left once the manager reports that.
    pub(super) fn apply_reported_health(&mut self, node: NodeId, now: Time) {
        let reported = self.reported_health(node);
        if reported.is_gone() {
            return self.set_health(node, reported);
        }

        let is_reached = reported == Health::Alive && self.reaches_majority();
        if let Some(suspicion) = self.suspicion_mut(node) {
            suspicion.is_reached_by_others =
                is_reached && now.since(suspicion.since) >= UNREACHED_MAX;
        }
    }

    /// Reports the nodes whose health differs from `before`.
    fn emit_health_changes(&mut self, before: Vec<(NodeId, Option<Absence>)>) {
        for (node, absence) in before {
            let health = self.health(node);
            if health.absence() != absence {
                self.actions.push_back(Action::Health { node, health });
            }
        }
    }
}

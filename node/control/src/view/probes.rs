//! Confirms or refutes suspicions with rounds of direct and indirect probes.

use shoal_protocol::{NodeId, Time};

use super::suspicion::{Finding, HELPERS, Suspicion};
use super::{
    Action, BRAKE_WINDOW, BRAKED_VERDICT_MIN, HINT_LASTS, Health, IDLE_PAUSE, PING_EVERY, PROBE_WAIT, Peer,
    ROUND_PAUSE, VERDICT_MIN, View,
};

impl View {
    /// Suspects a node that another one reported, unless a frame has just arrived from it.
    pub(super) fn doubt(&mut self, node: NodeId, now: Time) {
        let Some(peer) = self.peers.get(&node) else { return };
        if peer.health == Health::Alive && now.since(peer.heard) > PING_EVERY {
            self.suspect(node, now);
        }
    }

    pub(super) fn on_silent(&mut self, by: NodeId, node: NodeId, now: Time) {
        let Some(peer) = self.peers.get_mut(&node).filter(|_| self.wiring.watches(by, node)) else { return };
        if !self.is_spoke {
            peer.hinted_until = now + HINT_LASTS;
        }
        self.doubt(node, now);
    }

    pub(super) fn suspect(&mut self, node: NodeId, now: Time) {
        self.fallen.retain(|_, &mut at| now.since(at) <= BRAKE_WINDOW);
        self.fallen.insert(node, now);
        self.wavered = now;
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.suspicion = Some(Suspicion::new(now));
        }
        self.set_health(node, Health::Suspect);
        if !self.wiring.are_all_watched() && self.wiring.watches(self.me, node) && self.judges(now) {
            self.actions.push_back(Action::TellManagers { node });
        }
        if self.is_spoke { self.believe(node, now) } else { self.begin_round(node, now) }
    }

    /// Starts a round: probes a suspect on a fresh connection, and asks other live nodes, round-robin, to probe it too.
    /// An overloaded node waits instead: it would not trust the results, and probes would add to its load.
    fn begin_round(&mut self, node: NodeId, now: Time) {
        if !self.judges(now) {
            if let Some(suspicion) = self.peers.get_mut(&node).and_then(|peer| peer.suspicion.as_mut()) {
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            return;
        }
        if !self.rounds.take(now) {
            if let Some(suspicion) = self.peers.get_mut(&node).and_then(|peer| peer.suspicion.as_mut()) {
                suspicion.rests_until = Some(now + ROUND_PAUSE);
            }
            return;
        }
        let is_fit = |(other, peer): &(&NodeId, &Peer)| {
            **other != node && peer.health == Health::Alive && self.connected.contains(other)
        };
        let fit: Vec<NodeId> = self.peers.iter().filter(is_fit).map(|(&other, _)| other).collect();
        self.requests += 1;
        let request = self.requests;
        let turn = usize::try_from(request % fit.len().max(1) as u64).unwrap_or_default();
        let helpers = fit.iter().cycle().skip(turn).take(HELPERS.min(fit.len())).copied();
        let Some(suspicion) = self.peers.get_mut(&node).and_then(|peer| peer.suspicion.as_mut()) else { return };
        suspicion.begin_round(request, helpers, now);
        self.actions.push_back(Action::Probe { node, request });
        for via in suspicion.helpers() {
            self.actions.push_back(Action::AskProbe { via, node, request });
        }
    }

    pub(super) fn judge(&mut self, node: NodeId, now: Time) {
        if self.is_spoke {
            return self.believe(node, now);
        }
        let judges = self.judges(now) && self.hears_majority();
        let is_braked = self.is_braked(now);
        let Some(suspicion) = self.peers.get_mut(&node).and_then(|peer| peer.suspicion.as_mut()) else { return };
        if let Some(until) = suspicion.rests_until {
            if until <= now || judges && suspicion.is_idle {
                self.begin_round(node, now);
            }
            return;
        }
        let age = now.since(suspicion.since);
        match suspicion.finding(now) {
            Finding::Waiting => {}
            Finding::Reachable => self.on_heard(node, now),
            Finding::Unclear => self.begin_round(node, now),
            Finding::ReachableByOthers if !judges => {
                suspicion.is_reached_by_others = true;
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            Finding::ReachableByOthers => {
                (suspicion.rests_until, suspicion.is_reached_by_others) = (Some(now + ROUND_PAUSE), true);
            }
            Finding::Dead if !judges => suspicion.idle_until(now + IDLE_PAUSE),
            Finding::Dead if is_braked && age < BRAKED_VERDICT_MIN => suspicion.rests_until = Some(now + PROBE_WAIT),
            Finding::Dead if age < VERDICT_MIN => {}
            Finding::Dead => {
                (suspicion.rests_until, suspicion.is_reached_by_others) = (None, false);
                self.set_health(node, Health::Failed);
            }
        }
    }
}

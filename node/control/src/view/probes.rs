//! Confirms or refutes suspicions with rounds of direct and indirect probes.

use shoal_protocol::{NodeId, Time};

use super::path::Path;
use super::suspicion::{INDIRECT_PROBES, ROUND_MARGIN, RoundOutcome, Suspicion};
use super::{
    Action, HINT_DURATION, Health, IDLE_PAUSE, MASS_SUSPICION_MIN, MASS_SUSPICION_WINDOW,
    PING_EVERY, PROBE_TIMEOUT, Peer, ROUND_PAUSE, SUSPICION_MIN, View,
};

impl View {
    /// Suspects a node that another one reported, unless a frame has just arrived from it.
    pub(super) fn suspect_if_silent(&mut self, node: NodeId, now: Time) {
        let Some(peer) = self.peers.get(&node) else {
            return;
        };
        if peer.health == Health::Alive && now.since(peer.last_seen) > PING_EVERY {
            self.suspect(node, now);
        }
    }

    pub(super) fn on_silent(&mut self, by: NodeId, node: NodeId, now: Time) {
        let Some(peer) = self
            .peers
            .get_mut(&node)
            .filter(|_| self.topology.watches(by, node))
        else {
            return;
        };
        if !self.is_spoke {
            peer.hinted_until = now + HINT_DURATION;
        }
        self.suspect_if_silent(node, now);
    }

    pub(super) fn suspect(&mut self, node: NodeId, now: Time) {
        self.recent_suspects
            .retain(|_, &mut at| now.since(at) <= MASS_SUSPICION_WINDOW);
        self.recent_suspects.insert(node, now);
        self.last_flap = now;
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.suspicion = Some(Suspicion::new(now));
        }
        self.set_health(node, Health::Suspect);
        if !self.topology.are_all_watched()
            && self.topology.watches(self.me, node)
            && self.is_locally_healthy(now)
        {
            self.actions.push_back(Action::ReportSilent { node });
        }
        if self.is_spoke {
            self.apply_reported_health(node, now)
        } else {
            self.start_probe_round(node, now)
        }
    }

    /// Starts a round: probes a suspect on a fresh connection, and asks other live nodes, round-robin, to probe it too.
    /// An overloaded node waits instead: it would not trust the results, and probes would add to its load.
    pub(super) fn start_probe_round(&mut self, node: NodeId, now: Time) {
        if !self.is_locally_healthy(now) {
            if let Some(suspicion) = self
                .peers
                .get_mut(&node)
                .and_then(|peer| peer.suspicion.as_mut())
            {
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            return;
        }
        if !self.rounds.take(now) {
            if let Some(suspicion) = self
                .peers
                .get_mut(&node)
                .and_then(|peer| peer.suspicion.as_mut())
            {
                suspicion.next_round_at = Some(now + ROUND_PAUSE);
            }
            return;
        }
        let is_eligible = |(other, peer): &(&NodeId, &Peer)| {
            **other != node && peer.health == Health::Alive && self.connected.contains(other)
        };
        let eligible: Vec<NodeId> = self
            .peers
            .iter()
            .filter(is_eligible)
            .map(|(&other, _)| other)
            .collect();
        self.requests += 1;
        let request = self.requests;
        let offset = usize::try_from(request % eligible.len().max(1) as u64).unwrap_or_default();
        let helpers = eligible
            .iter()
            .cycle()
            .skip(offset)
            .take(INDIRECT_PROBES.min(eligible.len()))
            .copied();
        let timeout = self.probe_timeout(node, now);
        let slowest = helpers
            .clone()
            .map(|via| PROBE_TIMEOUT + self.round_trip_allowance(via) * 2)
            .fold(timeout, Ord::max);
        let Some(suspicion) = self
            .peers
            .get_mut(&node)
            .and_then(|peer| peer.suspicion.as_mut())
        else {
            return;
        };
        suspicion.begin_round(request, helpers, slowest, now);
        self.actions.push_back(Action::Probe {
            node,
            request,
            timeout,
        });
        for via in suspicion.helpers() {
            self.actions
                .push_back(Action::IndirectProbe { via, node, request });
        }
    }

    pub(super) fn evaluate_suspect(&mut self, node: NodeId, now: Time) {
        if self.is_spoke {
            return self.apply_reported_health(node, now);
        }
        let may_declare = self.is_locally_healthy(now) && self.reaches_majority();
        let is_mass_suspicion = self.is_mass_suspicion(now);
        let is_in_grace = self.is_in_grace(node, now);
        let Some(suspicion) = self
            .peers
            .get_mut(&node)
            .and_then(|peer| peer.suspicion.as_mut())
        else {
            return;
        };
        if let Some(until) = suspicion.next_round_at {
            if until <= now || may_declare && suspicion.is_idle {
                self.start_probe_round(node, now);
            }
            return;
        }
        if suspicion.is_in_grace {
            // The transport keeps dialling meanwhile, so one last round is enough.
            if !is_in_grace {
                self.start_probe_round(node, now);
            }
            return;
        }
        let age = now.since(suspicion.since);
        match suspicion.outcome(now) {
            RoundOutcome::Waiting => {}
            RoundOutcome::Reachable => self.mark_alive(node, now),
            RoundOutcome::Inconclusive => self.start_probe_round(node, now),
            RoundOutcome::ReachableByOthers if !may_declare => {
                suspicion.is_reached_by_others = true;
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            RoundOutcome::ReachableByOthers => {
                (suspicion.next_round_at, suspicion.is_reached_by_others) =
                    (Some(now + ROUND_PAUSE), true);
            }
            RoundOutcome::Dead if !may_declare => suspicion.idle_until(now + IDLE_PAUSE),
            // A process that is exiting may still accept the first probe.
            RoundOutcome::Dead if is_in_grace && !suspicion.has_retried() => {
                suspicion.next_round_at = Some(now + SUSPICION_MIN)
            }
            RoundOutcome::Dead if is_in_grace => {
                suspicion.is_in_grace = true;
                suspicion.is_reached_by_others = false;
            }
            RoundOutcome::Dead if is_mass_suspicion && age < MASS_SUSPICION_MIN => {
                suspicion.next_round_at = Some(now + PROBE_TIMEOUT + ROUND_MARGIN)
            }
            RoundOutcome::Dead if age < SUSPICION_MIN => {}
            RoundOutcome::Dead => {
                (suspicion.next_round_at, suspicion.is_reached_by_others) = (None, false);
                self.set_health(node, Health::Failed);
            }
        }
    }

    /// Returns whether a suspect is only silent, and not yet for longer than its grace period.
    fn is_in_grace(&self, node: NodeId, now: Time) -> bool {
        let Some(Peer {
            last_seen,
            suspicion: Some(suspicion),
            ..
        }) = self.peers.get(&node)
        else {
            return false;
        };
        // A router in front of a live node may refuse, too.
        let is_closed = suspicion.is_refused && self.paths.get(&node).is_none_or(Path::is_dialable);
        // A round that began within the period may have missed the node's return.
        let at = if suspicion.is_in_grace {
            now
        } else {
            suspicion.round_began
        };
        let redial = self.redial_timeout(node).filter(|_| suspicion.has_hung_up);
        let is_overdue = redial
            .is_some_and(|limit| at.since(suspicion.reached_at.max(suspicion.since)) >= limit);
        !is_closed
            && !is_overdue
            && at.since(suspicion.reached_at.max(*last_seen)) < self.grace_period(node, now)
    }
}

//! Confirms or refutes suspicions with rounds of direct and indirect probes.

use std::collections::BTreeSet;

use shoal_protocol::{NodeId, Time};
use tracing::debug;

use super::path::Path;
use super::suspicion::{INDIRECT_PROBES, ROUND_MARGIN, RoundOutcome, Suspicion};
use super::{
    Action, CRASH_RESTART_MAX, HINT_DURATION, Health, IDLE_PAUSE, MASS_SUSPICION_MIN,
    MASS_SUSPICION_WINDOW, PING_EVERY, PROBE_TIMEOUT, Peer, ROUND_PAUSE, SILENCE_MAX,
    SUSPICION_MIN, View,
};

impl View {
    /// Suspects a node that another one reported, unless a frame has just arrived from it.
    pub(super) fn suspect_if_silent(&mut self, node: NodeId, now: Time) {
        let Some(peer) = self.peers.get(&node) else {
            return;
        };
        if peer.health == Health::Alive && now.since(peer.last_seen) > PING_EVERY {
            self.suspect(node, "another node reported it", now);
        }
    }

    /// Handles the report of `by` that `node` has fallen silent. Only a node that watches it closely is believed.
    pub(super) fn on_silent(&mut self, by: NodeId, node: NodeId, now: Time) {
        if !self.topology.watches(by, node) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        if !self.is_spoke {
            peer.hinted_until = now + HINT_DURATION;
        }
        self.suspect_if_silent(node, now);
    }

    /// Marks a node as suspect, and starts checking the suspicion. The reason is only logged.
    pub(super) fn suspect(&mut self, node: NodeId, reason: &str, now: Time) {
        debug!(%node, reason, "suspecting a node");

        self.recent_suspects
            .retain(|_, &mut at| now.since(at) <= MASS_SUSPICION_WINDOW);
        self.recent_suspects.insert(node, now);
        self.last_flap = now;

        if let Some(peer) = self.peers.get_mut(&node) {
            peer.suspicion = Some(Suspicion::new(now));
        }
        self.set_health(node, Health::Suspect);

        // In a large cluster, managers that do not watch this node closely would notice its silence much later.
        let is_one_of_few_watchers =
            !self.topology.are_all_watched() && self.topology.watches(self.me, node);
        if is_one_of_few_watchers && self.is_locally_healthy(now) {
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
            debug!(%node, "postponing probes, as this node is overloaded");
            if let Some(suspicion) = self.suspicion_mut(node) {
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            return;
        }
        if !self.rounds.take(now) {
            if let Some(suspicion) = self.suspicion_mut(node) {
                suspicion.next_round_at = Some(now + ROUND_PAUSE);
            }
            return;
        }

        self.requests += 1;
        let request = self.requests;
        let helpers = self.choose_helpers(node, request);

        // The round lasts as long as its slowest probe, including the round trip to a helper.
        let timeout = self.probe_timeout(node, now);
        let mut slowest = timeout;
        for &via in &helpers {
            slowest = slowest.max(PROBE_TIMEOUT + self.round_trip_allowance(via) * 2);
        }

        let Some(suspicion) = self.suspicion_mut(node) else {
            return;
        };
        suspicion.begin_round(request, helpers.iter().copied(), slowest, now);

        self.actions.push_back(Action::Probe {
            node,
            request,
            timeout,
        });
        for via in helpers {
            self.actions
                .push_back(Action::IndirectProbe { via, node, request });
        }
    }

    /// Chooses the live nodes that probe a suspect on behalf of this one. The request ID rotates the choice.
    fn choose_helpers(&self, suspect: NodeId, request: u64) -> BTreeSet<NodeId> {
        let mut eligible = Vec::new();
        for (&node, peer) in &self.peers {
            if node != suspect && peer.health == Health::Alive && self.connected.contains(&node) {
                eligible.push(node);
            }
        }
        if eligible.is_empty() {
            return BTreeSet::new();
        }

        let offset = usize::try_from(request % eligible.len() as u64).unwrap_or_default();
        eligible.rotate_left(offset);
        eligible.into_iter().take(INDIRECT_PROBES).collect()
    }

    /// Advances a suspicion: waits, starts another round, or acts on the result of the current one.
    pub(super) fn evaluate_suspect(&mut self, node: NodeId, now: Time) {
        if self.is_spoke {
            self.apply_reported_health(node, now);
            return;
        }

        let may_declare = self.is_locally_healthy(now) && self.reaches_majority();
        let is_in_grace = self.is_in_grace(node, now);
        let Some(suspicion) = self.suspicion_mut(node) else {
            return;
        };

        if let Some(next_round_at) = suspicion.next_round_at {
            if next_round_at <= now || (may_declare && suspicion.is_idle) {
                self.start_probe_round(node, now);
            }
            return;
        }
        if suspicion.waits_out_grace {
            // The transport keeps dialling meanwhile, so one last round is enough.
            if !is_in_grace {
                self.start_probe_round(node, now);
            }
            return;
        }

        match suspicion.outcome(now) {
            RoundOutcome::Waiting => {}
            RoundOutcome::Inconclusive => self.start_probe_round(node, now),
            RoundOutcome::ReachableByOthers => {
                if !suspicion.is_reached_by_others {
                    debug!(%node, "suspect responds to other nodes, but not to this one");
                }
                suspicion.is_reached_by_others = true;
                if may_declare {
                    suspicion.next_round_at = Some(now + ROUND_PAUSE);
                } else {
                    suspicion.idle_until(now + IDLE_PAUSE);
                }
            }
            RoundOutcome::Dead if !may_declare => {
                debug!(%node, "declaring no failure, as this node is overloaded or reaches no majority");
                suspicion.idle_until(now + IDLE_PAUSE);
            }
            // A process that is exiting may still accept the first probe. It would refuse a second one.
            RoundOutcome::Dead if is_in_grace && !suspicion.has_retried() => {
                suspicion.next_round_at = Some(now + SUSPICION_MIN)
            }
            RoundOutcome::Dead if is_in_grace => {
                debug!(%node, "no probe reached the suspect; waiting for the end of its grace period");
                suspicion.waits_out_grace = true;
                suspicion.is_reached_by_others = false;
            }
            RoundOutcome::Dead => self.declare_failed_if_due(node, now),
        }
    }

    /// Declares the failure of a suspect that no probe has reached, once the suspicion is old enough.
    fn declare_failed_if_due(&mut self, node: NodeId, now: Time) {
        if self.is_supervised_crash(node) {
            debug!(%node, "waiting for the service manager to restart a crashed daemon");
            self.set_health(
                node,
                Health::Restarting {
                    until: now + CRASH_RESTART_MAX,
                },
            );
            return;
        }

        let is_mass_suspicion = self.is_mass_suspicion(now);
        let Some(suspicion) = self.suspicion_mut(node) else {
            return;
        };

        let age = now.since(suspicion.since);
        if is_mass_suspicion && age < MASS_SUSPICION_MIN {
            debug!(%node, "probing again, as most nodes fell silent at once");
            suspicion.next_round_at = Some(now + PROBE_TIMEOUT + ROUND_MARGIN);
            return;
        }
        // A refusal can arrive at once. The wait lets a daemon that is restarted immediately keep its tasks.
        if age < SUSPICION_MIN {
            return;
        }

        debug!(%node, ?age, is_refused = suspicion.is_refused, "probes confirmed the suspicion");
        suspicion.next_round_at = None;
        suspicion.is_reached_by_others = false;
        self.set_health(node, Health::Failed);
    }

    /// Returns whether a suspect has a service manager, and closed its link while it was responsive. A machine that is
    /// lost falls silent instead.
    fn is_supervised_crash(&self, node: NodeId) -> bool {
        let Some(Peer {
            last_seen,
            suspicion: Some(suspicion),
            ..
        }) = self.peers.get(&node)
        else {
            return false;
        };
        let was_responsive =
            suspicion.is_refused || suspicion.since.since(*last_seen) < SILENCE_MAX;
        self.supervised.contains(&node) && suspicion.has_hung_up && was_responsive
    }

    /// Returns whether a suspect is merely silent, and still within its grace period.
    fn is_in_grace(&self, node: NodeId, now: Time) -> bool {
        let Some(Peer {
            last_seen,
            suspicion: Some(suspicion),
            ..
        }) = self.peers.get(&node)
        else {
            return false;
        };

        // A refusal proves that the daemon is gone, except behind NAT, where a live node's router may refuse.
        if suspicion.is_refused && self.paths.get(&node).is_none_or(Path::is_dialable) {
            return false;
        }

        // A round is judged by its start: one that began within the grace period may have missed the node's return.
        let judged_at = if suspicion.waits_out_grace {
            now
        } else {
            suspicion.round_began
        };

        // A live node behind NAT would have dialled again by now.
        if suspicion.has_hung_up
            && let Some(timeout) = self.redial_timeout(node)
            && judged_at.since(suspicion.reached_at.max(suspicion.since)) >= timeout
        {
            return false;
        }

        let last_sign_of_life = suspicion.reached_at.max(*last_seen);
        judged_at.since(last_sign_of_life) < self.grace_period(node, now)
    }
}

//! Adapts the failure detector's timeouts to the path to each node, and keeps the measurements of the paths up to date.

use std::time::Duration;

use shoal_protocol::spec::cluster::HEARTBEAT_DEFAULT;
use shoal_protocol::{NodeId, Time};

use super::path::Path;
use super::{Action, Health, PING_EVERY, PROBE_TIMEOUT, SILENCE_MAX, View};

/// Number of heartbeat periods for which a node may be silent, as in Swarm.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// Time after which TCP retransmits a lost SYN (RFC 6298).
const SYN_RETRANSMISSION: Duration = Duration::from_secs(1);

/// Round trips that a probe may take: TCP, Noise, the certificates, and one to spare.
const PROBE_ROUND_TRIPS: u32 = 4;

/// Upper bound on the round-trip time that timeouts allow for.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

impl View {
    /// Returns how long a node may be silent before unanswered probes make it fail.
    pub fn failure_timeout(&self, node: NodeId, now: Time) -> Duration {
        self.grace_period(node, now).max(SILENCE_MAX)
    }

    /// Returns how long a silent link to a node stays open. A node that cannot dial this one gives it a grace period
    /// even on a LAN. This end has to wait equally long, or it would close the link and its tunnels first.
    pub fn link_timeout(&self, node: NodeId, now: Time) -> Duration {
        let is_outbound_only = self.paths.get(&node).is_some_and(Path::is_outbound_only);
        if is_outbound_only && self.heartbeat.is_zero() && !self.health(node).is_gone() {
            HEARTBEAT_DEFAULT * HEARTBEATS_MISSED_MAX
        } else {
            self.failure_timeout(node, now)
        }
    }

    /// Returns whether a node was recently seen on a path on which an unanswered probe proves little. If so, a probe on
    /// behalf of another node reports it as alive even if the dial fails.
    pub fn vouches_for(&self, node: NodeId, now: Time) -> bool {
        let was_just_seen = self
            .peers
            .get(&node)
            .is_some_and(|peer| now.since(peer.last_seen) <= SILENCE_MAX);
        was_just_seen && self.connected.contains(&node) && !self.is_on_steady_lan(node, now)
    }

    /// Returns how long a suspect may be silent regardless of the probes' results, unless its address refuses them.
    pub(super) fn grace_period(&self, node: NodeId, now: Time) -> Duration {
        if !self.heartbeat.is_zero() {
            self.heartbeat * HEARTBEATS_MISSED_MAX
        } else if self.is_on_steady_lan(node, now) {
            Duration::ZERO
        } else {
            HEARTBEAT_DEFAULT * HEARTBEATS_MISSED_MAX
        }
    }

    /// Returns the time within which a live node behind NAT redials after its connection was closed. Its address cannot
    /// refuse connections, so this timeout is what shows that its daemon is dead. `None` for other nodes: a relayed
    /// link also closes when its relay fails.
    pub(super) fn redial_timeout(&self, node: NodeId) -> Option<Duration> {
        let is_behind_nat = self
            .paths
            .get(&node)
            .is_some_and(|path| !path.is_dialable() && !path.is_relayed());
        if !is_behind_nat || !self.heartbeat.is_zero() {
            return None;
        }

        Some(SYN_RETRANSMISSION * 2 + self.round_trip_allowance(node) * PROBE_ROUND_TRIPS)
    }

    pub(super) fn probe_timeout(&self, node: NodeId, now: Time) -> Duration {
        if self.is_on_steady_lan(node, now) {
            PROBE_TIMEOUT
        } else {
            SYN_RETRANSMISSION + self.round_trip_allowance(node) * PROBE_ROUND_TRIPS
        }
    }

    /// Returns the time to allow for a round trip to a node; zero on a LAN.
    pub(super) fn round_trip_allowance(&self, node: NodeId) -> Duration {
        self.paths
            .get(&node)
            .and_then(Path::far_round_trip)
            .unwrap_or_default()
            .min(ROUND_TRIP_MAX)
    }

    pub(super) fn on_pong(&mut self, node: NodeId, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node)
            && let Some(sent) = peer.unanswered_ping.take()
            && let Some(path) = self.paths.get_mut(&node)
        {
            path.record_ping(now.since(sent));
            self.measure_if_due(node, now);
        }
    }

    /// Measures a path, but only to a node that was just seen, so that a failed dial can be blamed on the path.
    pub(super) fn measure_if_due(&mut self, node: NodeId, now: Time) {
        let (Some(path), Some(peer)) = (self.paths.get_mut(&node), self.peers.get(&node)) else {
            return;
        };
        if !path.is_measurement_due(now) {
            return;
        }

        let was_just_seen = peer.health == Health::Alive && now.since(peer.last_seen) <= PING_EVERY;
        // In a large cluster, the handshakes would add to an overload.
        let is_affordable = self.topology.are_all_watched() || !self.ticks.show_overload();
        if was_just_seen && is_affordable && self.measurements.take(now) {
            path.start_measurement(now);
            self.actions.push_back(Action::MeasurePath { node });
        }
    }

    fn is_on_steady_lan(&self, node: NodeId, now: Time) -> bool {
        self.paths
            .get(&node)
            .is_none_or(|path| path.is_steady_lan(now))
    }
}

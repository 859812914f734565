//! One path to one node: its endpoint, its MTU, and the probes that decide whether it is up.
//!
//! A path fails after a number of unanswered probes rather than after a timeout, so a daemon that was paused does not
//! blame the network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use shoal_protocol::network::overlay_path::{Obstacle, PathKey, PathKind};
use shoal_protocol::{NodeId, Time};

use super::plan::PlannedPeer;

/// Interval between probes. They are sent at its multiples, so that all paths share one wake-up.
const PROBE_INTERVAL_MS: u64 = 1000;

/// Interval between full-size probes on a path that is up.
const FULL_SIZE_INTERVAL: Duration = Duration::from_secs(4);

/// Delay before an unanswered probe is repeated on a path that is up.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Minimum time to wait for a reply on a path that is down.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(700);

/// Number of unanswered probes in a row that take a path down.
const PROBES_TO_FAIL: u32 = 10;

/// Number of lost probes that one full-size reply compensates for. While a path is down, the stream that carries its
/// packets may fill the link's queue, which then drops half of the probes.
const REPLY_SCORE: u32 = 2;

/// Score at which a path comes up.
const SCORE_TO_RECOVER: u32 = 4 * REPLY_SCORE;

/// Size of a small probe: the headers of IPv4 and ICMP.
const SMALL_PROBE_BYTES: u16 = 28;

/// Time for which an endpoint is tried before the next one is, or the obstacle is reported. WireGuard retries a
/// handshake after 5 s.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(6);

/// The minimum MTU of IPv6 (RFC 8200). On a route with a smaller MTU, the machine fragments the outer packets.
const IPV6_MTU_MIN: u16 = 1280;

/// The minimum MTU without IPv6: the size that every host has to accept (RFC 791).
const IPV4_MTU_MIN: u16 = 576;

/// An address at which a node may be reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The address of the machine, or of its NAT.
    pub address: IpAddr,
    /// MTU of this machine's route to that address, in bytes.
    pub mtu: u16,
}

/// What the kernel has to know of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathConfig {
    /// The node at the other end.
    pub node: NodeId,
    /// The device that the path uses.
    pub kind: PathKind,
    /// The key of the other node's device.
    pub key: PathKey,
    /// Where packets are sent at first. WireGuard then follows the source of the packets that it receives.
    pub endpoint: SocketAddr,
    /// Changes whenever `endpoint` has to replace the one that the kernel has learnt.
    pub attempt: u32,
    /// Upper bound on the size of a container's packet in bytes.
    pub mtu: u16,
    /// True if containers' packets are sent on it. They are accepted in any case.
    pub is_up: bool,
}

impl PathConfig {
    /// Returns the address of the router at the other end.
    pub fn router_address(&self) -> Ipv4Addr {
        self.kind.router_address(self.node)
    }

    /// Returns whether a network's packets may be sent and accepted on this path.
    pub fn may_carry(&self, is_encrypted: bool) -> bool {
        match self.kind {
            PathKind::Vxlan => !is_encrypted,
            PathKind::WireGuard => true,
        }
    }
}

#[derive(Debug)]
pub(super) struct Path {
    pub(super) config: PathConfig,
    next_probe: Time,
    next_full_size: Time,
    /// Size of the last probe. Only a reply of that size matches it.
    probe_bytes: u16,
    unanswered: u32,
    /// Rises with full-size replies and falls with lost probes, while the path is down.
    score: u32,
    /// Time of the last reply while the path is down.
    last_reply: Option<Time>,
    /// Time since which the current endpoint has been tried without success.
    tried_since: Time,
    obstacle: Option<Obstacle>,
}

impl Path {
    pub(super) fn new(config: PathConfig, first_probe: Time) -> Self {
        Self {
            config,
            next_probe: first_probe,
            next_full_size: first_probe,
            probe_bytes: 0,
            unanswered: 0,
            score: 0,
            last_reply: None,
            tried_since: first_probe,
            obstacle: None,
        }
    }

    pub(super) fn probe_due(&self) -> Time {
        self.next_probe
    }

    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        self.obstacle
    }

    /// Returns the size of the probe to send now. A path that is down gets a full-size probe only after a reply, or if
    /// one has passed recently.
    pub(super) fn probe(&mut self, now: Time) -> u16 {
        if self.config.is_up && self.unanswered >= PROBES_TO_FAIL {
            let config = PathConfig {
                is_up: false,
                ..self.config
            };
            *self = Self::new(config, now);
        }
        if self.unanswered > 0 {
            self.score = self.score.saturating_sub(1);
        }

        let (is_full_size, next_probe) = if self.config.is_up {
            // This schedules the retry. A reply postpones the next probe to the regular interval.
            (self.next_full_size <= now, now + RETRY_DELAY)
        } else {
            let may_pass = self.unanswered == 0 || now < self.next_full_size;
            (
                may_pass && self.last_reply.is_some(),
                next_interval(now + ROUND_TRIP_MAX),
            )
        };

        self.next_probe = next_probe;
        self.unanswered = self.unanswered.saturating_add(1);
        self.probe_bytes = if is_full_size {
            self.config.mtu
        } else {
            SMALL_PROBE_BYTES
        };
        self.probe_bytes
    }

    pub(super) fn handle_reply(&mut self, bytes: u16, now: Time) {
        // Ignore duplicates, and late replies to a probe of another size.
        if self.unanswered == 0 || bytes != self.probe_bytes {
            return;
        }

        self.unanswered = 0;
        let is_full_size = bytes >= self.config.mtu;
        if is_full_size {
            self.next_full_size = now + FULL_SIZE_INTERVAL;
        }

        if !self.config.is_up {
            self.last_reply = Some(now);
            // Only full-size replies score, so a path that loses large packets stays down.
            self.score += u32::from(is_full_size) * REPLY_SCORE;
            self.config.is_up = self.score >= SCORE_TO_RECOVER;
        }

        if self.config.is_up {
            self.obstacle = None;
            self.next_probe = next_interval(now);
        } else {
            // Probing again at once brings a working path up within a few round trips.
            self.next_probe = now;
        }
    }

    /// Records that the other daemon still offers this path. If it has been down for a while, the network is to blame.
    pub(super) fn handle_offer(&mut self, port: u16, candidates: &[Candidate], now: Time) {
        if self.config.is_up {
            return;
        }

        let has_timed_out = now.since(self.tried_since) >= ENDPOINT_TIMEOUT;
        let has_replies = self
            .last_reply
            .is_some_and(|reply| now.since(reply) < ENDPOINT_TIMEOUT);
        // If a full-size probe has passed recently, the link is only congested.
        if has_timed_out && self.next_full_size <= now {
            self.obstacle = Some(if has_replies {
                Obstacle::TooLarge(self.config.mtu)
            } else {
                Obstacle::Blocked(port)
            });
        }

        let current = candidates
            .iter()
            .position(|candidate| self.config.endpoint == (candidate.address, port).into());
        // Keep an endpoint that replies, or that is still a candidate and has not had its full time yet.
        if has_replies || (current.is_some() && !has_timed_out) {
            return;
        }

        let following = current.and_then(|index| candidates.get(index + 1));
        if let Some(next) = following.or(candidates.first()) {
            self.config.endpoint = (next.address, port).into();
            self.config.attempt = self.config.attempt.wrapping_add(1);
            self.tried_since = now;
            tracing::debug!(
                node = %self.config.node,
                kind = %self.config.kind,
                endpoint = %self.config.endpoint,
                "path gets no replies; trying the next endpoint"
            );
        }
    }

    /// Sets the MTU to that of the `networks`, or to what fits the routes of both machines if that is less.
    pub(super) fn fit_mtu(
        &mut self,
        networks: PlannedPeer,
        their_route: Option<u16>,
        candidates: &[Candidate],
    ) {
        let address = self.config.endpoint.ip();
        let own = candidates
            .iter()
            .find(|candidate| candidate.address == address)
            .or(candidates.first());
        let Some(own) = own else { return };
        // A daemon that has just started does not know its route yet. What its predecessor reported still holds.
        if their_route.is_none() && self.config.is_up {
            return;
        }

        // The outer headers in bytes: 20 for IPv4 or 40 for IPv6, and 8 for UDP.
        let ip_and_udp = if address.is_ipv4() { 28 } else { 48 };
        let header = match self.config.kind {
            PathKind::Vxlan => 22, // with the inner Ethernet header
            PathKind::WireGuard => 32,
        };
        let route_mtu = own.mtu.min(their_route.unwrap_or(u16::MAX));
        let payload_max = route_mtu.saturating_sub(ip_and_udp + header);

        let floor = if networks.has_ipv6 {
            IPV6_MTU_MIN
        } else {
            IPV4_MTU_MIN
        };
        self.config.mtu = networks.mtu.min(payload_max.max(floor));
    }
}

/// Returns the first multiple of the probe interval after `now`.
fn next_interval(now: Time) -> Time {
    Time((now.0 + 1).next_multiple_of(PROBE_INTERVAL_MS))
}

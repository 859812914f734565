//! The uplink of each simulated host, with its delay, loss, outages and NAT, and the new connections that cross it.
//!
//! As with TCP, a packet that an uplink loses is retransmitted, so its message arrives late.

use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::dialer::DIAL_TIMEOUT;
use shoal_control::view::{PathSample, ProbeOutcome};
use shoal_protocol::NodeId;

use super::{MemberEvent, Sim};

/// What Linux adds at least to the round-trip time for its first retransmission.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);

/// Time that a probe takes on the LAN.
const HANDSHAKE: Duration = Duration::from_millis(10);

/// Time by which a silent probe ends before its timeout. It makes up for the delay of messages, which is far longer
/// here than on a real LAN.
const PROBE_MARGIN: Duration = Duration::from_millis(100);

/// A host's connection to the common LAN.
#[derive(Debug, Clone, Copy, Default)]
pub struct Uplink {
    /// Round-trip time to the LAN.
    pub round_trip: Duration,
    /// Percentage of packets that are lost in each direction; below 50.
    pub loss_percent: u8,
    /// True if no other host can dial this one.
    pub is_behind_nat: bool,
}

impl Sim {
    /// Moves a host behind an uplink, over which it connects again.
    pub fn set_uplink(&mut self, index: usize, uplink: Uplink) {
        self.uplinks.insert(index, uplink);
        (0..self.len()).for_each(|peer| self.reset(index, peer));
    }

    /// Lets a host's uplink lose all packets for a while. Its connections stay open.
    pub fn interrupt(&mut self, index: usize, duration: Duration) {
        self.outages.insert(index, self.now + duration);
    }

    /// Returns the time that a packet spends on the uplinks of two hosts, with its retransmissions.
    pub(super) fn transit(&mut self, from: usize, to: usize) -> Duration {
        let loss_percent = self.uplink(from).loss_percent + self.uplink(to).loss_percent;
        let outage =
            self.outages.get(&from).max(self.outages.get(&to)).map_or(Duration::ZERO, |end| end.since(self.now));
        let round_trip = self.round_trip(from, to);
        let mut waited = Duration::ZERO;
        while waited < outage || loss_percent > 0 && self.random.random_range(0..100) < loss_percent {
            // TCP doubles its timeout, but a daemon does not wait for that: it dials again.
            waited += (waited + round_trip + RETRANSMISSION_MIN).min(DIAL_TIMEOUT + round_trip * 4);
        }
        waited + round_trip / 2
    }

    pub(super) fn probe(&mut self, from: usize, node: NodeId, request: u64, timeout: Duration) {
        let ended = self.dial(from, node).filter(|(took, _)| *took < timeout);
        let (after, outcome) = ended.unwrap_or((timeout - PROBE_MARGIN, ProbeOutcome::Silent));
        self.queue_event(after, from, Event::Probed { node, request, outcome });
    }

    pub(super) fn measure_path(&mut self, from: usize, node: NodeId) {
        if let Some((took, ProbeOutcome::Answered)) = self.dial(from, node) {
            self.report_path(took, from, self.places[&node]);
        }
    }

    /// Reports the path of a new link that leaves the LAN.
    pub(super) fn report_link_path(&mut self, a: usize, b: usize) {
        if self.uplink(b).is_behind_nat {
            self.report_path(Duration::ZERO, b, a);
        } else if self.uplinks.contains_key(&a) || self.uplinks.contains_key(&b) {
            self.report_path(Duration::ZERO, a, b);
        }
    }

    /// Returns when and how a new connection is answered; `None` if it never is.
    fn dial(&mut self, from: usize, node: NodeId) -> Option<(Duration, ProbeOutcome)> {
        let to = *self.places.get(&node)?;
        let is_running = self.hosts[to].is_running();
        if !self.linked(from, to) || self.uplink(to).is_behind_nat || is_running && self.hosts[to].paused {
            return None;
        }
        let (packets, outcome) = if is_running { (6, ProbeOutcome::Answered) } else { (2, ProbeOutcome::Refused) };
        Some((HANDSHAKE + self.transit(from, to) + self.round_trip(from, to) / 2 * (packets - 1), outcome))
    }

    fn report_path(&mut self, after: Duration, from: usize, to: usize) {
        for (at, peer) in [(from, to), (to, from)] {
            let sample =
                PathSample { round_trip: self.round_trip(from, to), is_outbound: at == from, is_relayed: false };
            self.queue_event(after, at, Event::PathMeasured { node: self.hosts[peer].id, sample });
        }
    }

    fn queue_event(&mut self, after: Duration, index: usize, event: Event) {
        self.queue(after, index, MemberEvent::Event { life: self.hosts[index].life, event: Box::new(event) });
    }

    fn round_trip(&self, a: usize, b: usize) -> Duration {
        self.uplink(a).round_trip + self.uplink(b).round_trip
    }

    fn uplink(&self, index: usize) -> Uplink {
        self.uplinks.get(&index).copied().unwrap_or_default()
    }
}

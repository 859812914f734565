//! The uplink of each simulated host, with its delay, jitter, loss, rate, queue, outages and NAT, and the new
//! connections that cross it.
//!
//! As with TCP, a packet that an uplink loses is retransmitted, so its message arrives late.

use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::membership::dialer::DIAL_TIMEOUT;
use shoal_control::membership::view::{PathSample, ProbeOutcome};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{NodeId, Time, codec};

use super::{Bottleneck, Sim};

/// What Linux adds at least to the round-trip time for its first retransmission.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);

/// Time that a probe takes on the LAN.
const HANDSHAKE: Duration = Duration::from_millis(10);

/// Time by which a silent probe ends before its timeout. It makes up for the delay of messages, which is far longer
/// here than on a real LAN.
const PROBE_MARGIN: Duration = Duration::from_millis(100);

/// Size of the headers of Ethernet, IP, TCP, Noise and yamux around a message.
const HEADER_BYTES: usize = 100;

/// A host's connection to the common LAN.
#[derive(Debug, Clone, Copy, Default)]
pub struct Uplink {
    /// Round-trip time to the LAN.
    pub round_trip: Duration,
    /// Percentage of packets that are lost in each direction; below 50.
    pub loss_percent: u8,
    /// Upper bound on a random addition to each packet's delay.
    pub jitter: Duration,
    /// Rate from the host in Mbit/s; `None` for no limit.
    pub up_mbit: Option<f64>,
    /// Rate to the host in Mbit/s; `None` for no limit.
    pub down_mbit: Option<f64>,
    /// Longest wait at a limited rate. A packet that would wait longer is lost.
    pub queue: Duration,
    /// True if no other host can dial this one.
    pub is_behind_nat: bool,
}

/// What waits on an uplink.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    up: Bottleneck,
    down: Bottleneck,
    /// Time until which other traffic keeps the queue from the host full.
    filled_until: Time,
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

    /// Lets a transfer from a host keep the queue of its uplink full for a while.
    pub fn fill_uplink(&mut self, index: usize, duration: Duration) {
        self.backlogs.entry(index).or_default().filled_until = self.now + duration;
    }

    /// Returns the time that a message, or a packet without one, spends on the uplinks of two hosts, with its
    /// retransmissions.
    pub(super) fn transit(
        &mut self,
        from: usize,
        to: usize,
        message: Option<&PeerMessage>,
    ) -> Duration {
        let loss_percent = self.uplink(from).loss_percent + self.uplink(to).loss_percent;
        let outage = self
            .outages
            .get(&from)
            .max(self.outages.get(&to))
            .map_or(Duration::ZERO, |end| end.since(self.now));
        let round_trip = self.round_trip(from, to);
        let mut waited = Duration::ZERO;
        while waited < outage || loss_percent > 0 && self.random.random_range(0..100) < loss_percent
        {
            // TCP doubles its timeout, but a daemon does not wait for that: it dials again.
            waited += (waited + round_trip + RETRANSMISSION_MIN).min(DIAL_TIMEOUT + round_trip * 4);
        }
        let jitter = self.uplink(from).jitter + self.uplink(to).jitter;
        if !jitter.is_zero() {
            waited += jitter.mul_f64(self.random.random());
        }
        waited + round_trip / 2 + self.queueing(from, to, message)
    }

    /// Returns the time that a packet takes through the slower of the two bottlenecks on its way.
    fn queueing(&mut self, from: usize, to: usize, message: Option<&PeerMessage>) -> Duration {
        let sender = self.uplink(from);
        let receiver = self.uplink(to);
        if sender.up_mbit.is_none() && receiver.down_mbit.is_none() {
            return Duration::ZERO;
        }
        let bytes = HEADER_BYTES
            + message.map_or(0, |message| {
                codec::encode(message).expect("a message fits").len()
            });
        let now = self.now.since(Time(0));
        let retransmission = self.round_trip(from, to) + RETRANSMISSION_MIN;
        let pass = |line: &mut Bottleneck, mbit, queue| {
            let penalty = if line.backlog(now) > queue {
                retransmission
            } else {
                Duration::ZERO
            };
            line.enqueue(bytes, mbit, now) - now + penalty
        };
        let backlog = self.backlogs.entry(from).or_default();
        let standing = if self.now < backlog.filled_until {
            sender.queue
        } else {
            Duration::ZERO
        };
        let up = standing + pass(&mut backlog.up, sender.up_mbit, sender.queue);
        up.max(pass(
            &mut self.backlogs.entry(to).or_default().down,
            receiver.down_mbit,
            receiver.queue,
        ))
    }

    pub(super) fn probe(&mut self, from: usize, node: NodeId, request: u64, timeout: Duration) {
        let ended = self.dial(from, node).filter(|(took, _)| *took < timeout);
        let (after, outcome) = ended.unwrap_or((timeout - PROBE_MARGIN, ProbeOutcome::Silent));
        self.queue_event(
            after,
            from,
            Event::Probed {
                node,
                request,
                outcome,
            },
        );
    }

    pub(super) fn measure_path(&mut self, from: usize, node: NodeId) {
        if let Some((took, ProbeOutcome::Answered)) = self.dial(from, node) {
            self.report_path(took, from, self.indices[&node]);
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
        let to = *self.indices.get(&node)?;
        let is_running = self.hosts[to].is_running();
        if !self.linked(from, to)
            || self.uplink(to).is_behind_nat
            || is_running && self.hosts[to].paused
        {
            return None;
        }
        let (packets, outcome) = if is_running {
            (6, ProbeOutcome::Answered)
        } else {
            (2, ProbeOutcome::Refused)
        };
        Some((
            HANDSHAKE
                + self.transit(from, to, None)
                + self.round_trip(from, to) / 2 * (packets - 1),
            outcome,
        ))
    }

    fn report_path(&mut self, after: Duration, from: usize, to: usize) {
        for (at, peer) in [(from, to), (to, from)] {
            let sample = PathSample {
                round_trip: self.round_trip(from, to),
                is_outbound: at == from,
                is_relayed: false,
            };
            self.queue_event(
                after,
                at,
                Event::PathMeasured {
                    node: self.hosts[peer].id,
                    sample,
                },
            );
        }
    }

    fn round_trip(&self, a: usize, b: usize) -> Duration {
        self.uplink(a).round_trip + self.uplink(b).round_trip
    }

    fn uplink(&self, index: usize) -> Uplink {
        self.uplinks.get(&index).copied().unwrap_or_default()
    }
}

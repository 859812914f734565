//! One row of the link-state table: the samples of the link to a node, and that node's report.

use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::docker_api::{LinkPath, PeerLink};
use shoal_protocol::{NodeId, Time};

use super::MtuOutcome;

/// Half-life of a segment's weight in the loss estimate.
const LOSS_HALF_LIFE: Duration = Duration::from_secs(120);

/// Number of lost segments below which no loss is shown. An idle link sends too few for one of them to mean much.
const LOST_MIN: f64 = 2.5;

/// Interval at which a black hole is probed again, to notice that it is gone.
const MTU_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// What the daemon knows of another node at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerSample {
    /// True if the failure detector considers the node alive.
    pub is_alive: bool,
    /// True if the node is a manager.
    pub is_manager: bool,
    /// The link to the node, if there is one.
    pub link: Option<LinkSample>,
}

/// The state of a link at one moment.
#[derive(Debug, Clone, Copy)]
pub struct LinkSample {
    /// Distinguishes this link from earlier ones to the same node.
    pub serial: u64,
    /// The node that relays the link; `None` if it is direct.
    pub relay: Option<NodeId>,
    /// The address that was dialled, or else the connection's source with the advertised port; `None` if relayed.
    pub address: Option<SocketAddr>,
    /// True if this node dialled.
    pub is_outbound: bool,
    /// The round-trip time; `None` until it is measured.
    pub round_trip: Option<Duration>,
    /// The kernel's counters; zero if the link is relayed.
    pub segments: Segments,
}

/// Counters of a TCP connection's outgoing segments.
#[derive(Debug, Clone, Copy, Default)]
pub struct Segments {
    /// Number of segments with data.
    pub sent: u32,
    /// Number of retransmissions that did not turn out to be spurious.
    pub lost: u32,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) sample: PeerSample,
    sampled_at: Time,
    is_new_link: bool,
    /// True if the last sample showed a new link or role, so that the node may lack this node's report.
    pub(super) needs_report: bool,
    pub(super) alive_since: Option<Time>,
    pub(super) missing_since: Option<Time>,
    /// Exponentially decayed sums of segments.
    sent: f64,
    lost: f64,
    pub(super) report: Vec<PeerLink>,
    pub(super) observed: Vec<SocketAddr>,
    /// The largest packet that passes, if this node has found a black hole.
    pub(super) black_hole: Option<u16>,
    /// The limit that the transport has: the lesser of both ends' findings.
    pub(super) packet_limit: Option<u16>,
    pub(super) is_probing_mtu: bool,
    mtu_probed_at: Time,
}

impl Peer {
    pub(super) fn record(&mut self, sample: PeerSample, now: Time) {
        let same_link = self
            .sample
            .link
            .zip(sample.link)
            .filter(|(old, new)| old.serial == new.serial);

        let decay = 0.5f64.powf(now.since(self.sampled_at).div_duration_f64(LOSS_HALF_LIFE));
        self.sent *= decay;
        self.lost *= decay;
        // Retransmissions to a silent node are an outage, not loss. Counters that have wrapped are skipped.
        if let Some((old, new)) = same_link
            && sample.is_alive
            && old.segments.sent <= new.segments.sent
        {
            self.sent += f64::from(new.segments.sent - old.segments.sent);
            // The counter of lost segments falls when a retransmission turns out to be spurious, hence the clamp.
            self.lost = (self.lost + f64::from(new.segments.lost) - f64::from(old.segments.lost))
                .clamp(0.0, self.sent);
        }

        self.is_new_link = sample.link.is_some() && same_link.is_none();
        self.needs_report = self.is_new_link || sample.is_manager != self.sample.is_manager;
        self.alive_since = if sample.is_alive {
            self.alive_since.or(Some(now))
        } else {
            None
        };
        self.missing_since = if sample.link.is_none() {
            self.missing_since.or(Some(now))
        } else {
            None
        };

        self.sample = sample;
        self.sampled_at = now;
    }

    pub(super) fn path(&self) -> LinkPath {
        match self.sample.link {
            None => LinkPath::None,
            Some(LinkSample { relay: Some(_), .. }) => LinkPath::Relayed,
            Some(LinkSample { relay: None, .. }) => LinkPath::Direct,
        }
    }

    pub(super) fn round_trip_ms(&self) -> Option<f64> {
        Some(self.sample.link?.round_trip?.as_micros() as f64 / 1000.0)
    }

    pub(super) fn describe(&self, id: NodeId) -> PeerLink {
        let loss = if self.lost < LOST_MIN {
            0.0
        } else {
            (self.lost / self.sent * 1e4).round() / 1e4
        };

        PeerLink {
            id,
            path: self.path(),
            relay: self.sample.link.and_then(|link| link.relay),
            address: self.sample.link.and_then(|link| link.address),
            round_trip_ms: self.round_trip_ms(),
            // A relayed link has no segment counters, so its loss is unknown rather than zero.
            loss: (self.path() == LinkPath::Direct).then_some(loss),
            packet_bytes_max: self.black_hole,
            overlay: String::new(),
        }
    }

    /// Returns what the node reports of its link to another one.
    pub(super) fn reported(&self, other: NodeId) -> Option<&PeerLink> {
        self.report.iter().find(|link| link.id == other)
    }

    /// Returns whether the path MTU should be probed. The end that dialled does that, as it can dial again.
    pub(super) fn needs_mtu_probe(&self, now: Time) -> bool {
        let is_due = match self.black_hole {
            Some(_) => now.since(self.mtu_probed_at) >= MTU_RECHECK_INTERVAL,
            None => self.is_new_link && self.sample.link.is_some_and(|link| link.is_outbound),
        };
        is_due && !self.is_probing_mtu && self.path() == LinkPath::Direct
    }

    pub(super) fn finish_mtu_probe(&mut self, outcome: MtuOutcome, now: Time) {
        self.is_probing_mtu = false;
        self.mtu_probed_at = now;
        match outcome {
            MtuOutcome::Clear => self.black_hole = None,
            MtuOutcome::BlackHole(bytes) => self.black_hole = Some(bytes),
            MtuOutcome::Inconclusive => {}
        }
    }
}

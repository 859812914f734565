//! Classifies the network path to one node: a steady LAN, or far, lossy, relayed or behind NAT.
//!
//! Only the kernel's measurement on a new connection sets the round-trip time. Pings include the delay of busy daemons,
//! so they only trigger a new measurement.

use std::time::Duration;

use shoal_protocol::Time;

use super::event::PathSample;
use crate::limits::backoff;

/// Minimum round-trip time of a path that counts as far.
const FAR_MIN: Duration = Duration::from_millis(5);

/// Bounds on the backoff between measurements that find nothing new.
const MEASURE_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

/// A path is lossy while it has recovered from this many stalls within [`STALL_WINDOW`].
const STALLS_MIN: usize = 3;
const STALL_WINDOW: Duration = Duration::from_secs(120);

/// What has been observed of the path to a node. A path without observations counts as a steady LAN.
#[derive(Debug, Clone, Default)]
pub(super) struct Path {
    round_trip: Option<Duration>,
    /// True if this node has ever dialled the other one successfully.
    was_dialled: bool,
    /// True if the other node has ever dialled this one.
    has_dialled: bool,
    is_relayed: bool,
    /// Number of measurements that were started since a dial last succeeded.
    unanswered: u32,
    /// The last two pings since the last measurement, newest first; `None` unless they contradict it.
    contradictions: [Option<Duration>; 2],
    /// The round-trip time of the pings that triggered the last measurement.
    checked_ping: Duration,
    /// Number of measurements since the last one that was confirmed by a ping.
    attempts: u32,
    /// The end of the backoff after the latest of those measurements.
    backoff_until: Time,
    /// The times at which the latest stalls ended, newest first.
    stalls: [Option<Time>; STALLS_MIN],
}

impl Path {
    /// Returns whether a short silence on this path means that the node is gone.
    pub(super) fn is_steady_lan(&self, now: Time) -> bool {
        let is_lossy = self
            .stalls
            .iter()
            .all(|at| at.is_some_and(|at| now.since(at) < STALL_WINDOW));
        self.far_round_trip().is_none() && self.is_dialable() && !is_lossy
    }

    /// Returns the round-trip time if the path is far.
    pub(super) fn far_round_trip(&self) -> Option<Duration> {
        self.round_trip.filter(|round_trip| *round_trip >= FAR_MIN)
    }

    /// Returns false if the node is relayed, or was alive after a dial had failed, as behind NAT. One unanswered dial
    /// proves nothing, as it may still be in progress.
    pub(super) fn is_dialable(&self) -> bool {
        self.unanswered <= 1 && !self.is_relayed
    }

    pub(super) fn is_relayed(&self) -> bool {
        self.is_relayed
    }

    /// Returns true if only this node's dials have succeeded, as when it is behind NAT itself.
    pub(super) fn is_outbound_only(&self) -> bool {
        self.was_dialled && !self.has_dialled
    }

    pub(super) fn record_sample(&mut self, sample: PathSample) {
        // A relayed connection does not show that either node can dial the other directly.
        self.has_dialled |= !sample.is_outbound && !sample.is_relayed;
        self.round_trip = Some(sample.round_trip);
        self.contradictions = [None; 2];
        self.is_relayed = sample.is_relayed;
        if sample.is_outbound && !sample.is_relayed {
            self.was_dialled = true;
            self.unanswered = 0;
        }
    }

    pub(super) fn record_ping(&mut self, elapsed: Duration) {
        let is_contradiction = match self.far_round_trip() {
            // Load can only slow pings down. So a fast ping shows that the measurement was too high, for example
            // because it waited in a full queue.
            Some(round_trip) => elapsed < FAR_MIN.max(round_trip * 3 / 4),
            None => elapsed >= FAR_MIN * 2,
        };
        self.contradictions = [is_contradiction.then_some(elapsed), self.contradictions[0]];

        // A ping that confirms the last measurement resets the backoff.
        if !is_contradiction && self.unanswered == 0 {
            self.attempts = 0;
            self.backoff_until = Time(0);
        }
    }

    /// Records that traffic resumed on an open link that had been silent.
    pub(super) fn record_stall(&mut self, now: Time) {
        self.stalls.rotate_right(1);
        self.stalls[0] = Some(now);
    }

    /// Returns whether the last measurement is in doubt, or did not show whether the node can be dialled.
    pub(super) fn is_measurement_due(&self, now: Time) -> bool {
        if self.round_trip.is_none() || self.is_relayed {
            return false;
        }

        // Skip the backoff if pings have become twice as slow since the last measurement.
        if self.unanswered == 0
            && let Some(ping) = self.contradiction()
            && ping > self.checked_ping * 2
        {
            return true;
        }

        let is_in_doubt =
            !self.was_dialled || self.unanswered > 0 || self.contradiction().is_some();
        is_in_doubt && self.backoff_until <= now
    }

    pub(super) fn start_measurement(&mut self, now: Time) {
        self.backoff_until =
            now + backoff::exponential(MEASURE_BACKOFF.0, MEASURE_BACKOFF.1, self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        self.unanswered = self.unanswered.saturating_add(1);
        self.checked_ping = self.contradiction().unwrap_or_default();
    }

    /// Returns the faster of the last two pings, if both contradict the round-trip time.
    fn contradiction(&self) -> Option<Duration> {
        let [newer, older] = self.contradictions;
        Some(newer?.min(older?))
    }
}

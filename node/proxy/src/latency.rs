//! Estimates how long a backend takes to respond, modelled on the peak EWMA of Finagle and linkerd.
//!
//! The estimate rises immediately and decays over time, so a backend that was slow is soon tried again.

use std::time::Duration;

use tokio::time::Instant;

/// Time in which the estimate decays to 1/e.
const DECAY: Duration = Duration::from_secs(2);

/// Upper bound on the estimate, so that no backend is avoided for more than a few seconds without a new measurement.
const ESTIMATE_MAX: Duration = Duration::from_secs(1);

/// A backend is overdue after twice its estimate without a response, but not before this.
const OVERDUE_MIN: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Latency {
    /// The estimate at the time `measured`.
    peak: Duration,
    measured: Instant,
    /// The latency of the last response.
    last: Duration,
    /// True if the last request ended with a server error, or without a response.
    has_failed: bool,
    /// Number of requests that wait for a response.
    waiting: u32,
    /// The time of the last response, or the time since which requests have been waiting, whichever is later.
    silent_since: Instant,
}

impl Latency {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            peak: Duration::ZERO,
            measured: now,
            last: Duration::ZERO,
            has_failed: false,
            waiting: 0,
            silent_since: now,
        }
    }

    /// Returns `None` while the backend fails or is overdue: its past speed must not attract requests then.
    pub(crate) fn estimate(&self, now: Instant) -> Option<Duration> {
        let is_overdue =
            self.waiting > 0 && now - self.silent_since > OVERDUE_MIN.max(2 * self.peak);
        if self.has_failed || is_overdue {
            return None;
        }
        Some(self.decayed(now))
    }

    pub(crate) fn begin_request(&mut self, now: Instant) {
        if self.waiting == 0 {
            self.silent_since = now;
        }
        self.waiting += 1;
    }

    /// Ends a request that was sent at `sent`. `is_served` is true for a response other than a server error.
    pub(crate) fn end_request(&mut self, sent: Instant, is_served: bool, now: Instant) {
        self.waiting -= 1;
        self.has_failed = !is_served;
        // The duration of a failure is not a sample, or a backend that fails fast would look fast.
        if !is_served {
            return;
        }

        // One slow response says more about its URL than about the backend, so the estimate rises only after two in a
        // row.
        let elapsed = (now - sent).min(ESTIMATE_MAX);
        let previous = std::mem::replace(&mut self.last, elapsed);
        let sample = elapsed.min(previous);
        self.peak = sample.max(self.decayed(now));
        self.measured = now;
        self.silent_since = now;
    }

    fn decayed(&self, now: Instant) -> Duration {
        let age = (now - self.measured).div_duration_f64(DECAY);
        self.peak.mul_f64((-age).exp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Duration = Duration::from_millis(300);

    fn respond(latency: &mut Latency, now: &mut Instant, is_served: bool) {
        let sent = *now;
        latency.begin_request(sent);
        *now += SLOW;
        latency.end_request(sent, is_served, *now);
    }

    #[test]
    fn two_slow_responses_raise_the_estimate_and_time_lowers_it() {
        let mut now = Instant::now();
        let mut latency = Latency::new(now);

        respond(&mut latency, &mut now, true);
        assert_eq!(latency.estimate(now), Some(Duration::ZERO));
        respond(&mut latency, &mut now, true);
        assert_eq!(latency.estimate(now), Some(SLOW));
        assert!(latency.estimate(now + 3 * DECAY).unwrap() < SLOW / 20);
    }

    #[test]
    fn a_backend_that_fails_or_hangs_has_no_estimate_until_it_responds() {
        let mut now = Instant::now();
        let mut latency = Latency::new(now);

        respond(&mut latency, &mut now, false);
        assert_eq!(latency.estimate(now), None);
        respond(&mut latency, &mut now, true);

        latency.begin_request(now);
        assert!(latency.estimate(now + OVERDUE_MIN).is_some());
        assert_eq!(latency.estimate(now + 2 * OVERDUE_MIN), None);
    }
}

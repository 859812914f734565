//! Records the recent server errors in a backend's responses to visitors.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after its last server error at which a backend without visitors no longer counts as failing.
const ERRORS_EXPIRY: Duration = Duration::from_secs(120);

/// A bitmap of which of the last 32 responses were failures. The highest set bit marks the number of responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct History(u64);

impl Default for History {
    fn default() -> Self {
        Self(1)
    }
}

impl History {
    const FULL: u64 = 1 << 32;

    /// Returns the history with one more response.
    fn with(self, is_failure: bool) -> Self {
        let bits = self.0 << 1 | u64::from(is_failure);
        if bits < Self::FULL {
            return Self(bits);
        }
        // The history is full: the oldest response is dropped, and the length marker stays at bit 32.
        Self((bits % Self::FULL) | Self::FULL)
    }

    fn failures(self) -> u32 {
        // One of the set bits is the length marker.
        self.0.count_ones() - 1
    }

    /// Returns true if at least three responses, and more than half of all, were failures, unless they have stopped.
    fn is_mostly_failures(self) -> bool {
        // `ilog2` is the position of the length marker, and so the number of responses.
        self.failures() >= 3 && 2 * self.failures() > self.0.ilog2() && !self.has_recovered()
    }

    /// Returns true if failures have become rare, or the last eight responses succeeded.
    fn has_recovered(self) -> bool {
        4 * self.failures() <= self.0.ilog2() || self.0.trailing_zeros() >= 8
    }
}

/// The responses of one backend.
pub(crate) struct Responses {
    /// A [`History`]. Threads may overwrite each other's entries, which only loses samples.
    history: AtomicU64,
    state: Mutex<State>,
}

struct State {
    failing_since: Option<Instant>,
    /// The time and the status of the last server error.
    last_error: (Instant, u16),
}

impl Responses {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            history: AtomicU64::new(History::default().0),
            state: Mutex::new(State {
                failing_since: None,
                last_error: (now, 0),
            }),
        }
    }

    /// Records the status of a response. A healthy backend costs no lock and no write.
    pub(crate) fn record(&self, status: u16) {
        let is_failure = status >= 500;
        let before = History(self.history.load(Relaxed));
        let after = before.with(is_failure);
        if after != before {
            self.history.store(after.0, Relaxed);
        }
        if is_failure {
            self.state.lock().last_error = (Instant::now(), status);
        }
    }

    /// If most responses are server errors, returns the time of the call that first noticed this, and the last status.
    pub(crate) fn server_errors(&self, now: Instant) -> Option<(Instant, u16)> {
        let history = History(self.history.load(Relaxed));
        let mut state = self.state.lock();
        let (last_error, status) = state.last_error;

        // Between the two thresholds the state is kept, so that a backend near one of them does not flap.
        if history.has_recovered() || now - last_error >= ERRORS_EXPIRY {
            state.failing_since = None;
        } else if history.is_mostly_failures() {
            state.failing_since.get_or_insert(now);
        }
        Some((state.failing_since?, status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(responses: &Responses, status: u16, count: usize) {
        for _ in 0..count {
            responses.record(status);
        }
    }

    #[test]
    fn a_backend_fails_from_a_majority_of_server_errors_until_it_recovers() {
        let now = Instant::now();
        let responses = Responses::new(now);
        record(&responses, 404, 1000);
        record(&responses, 500, 16);
        assert_eq!(responses.server_errors(now), None);

        record(&responses, 503, 1);
        assert_eq!(responses.server_errors(now), Some((now, 503)));

        record(&responses, 200, 7);
        let later = now + Duration::from_secs(9);
        assert_eq!(responses.server_errors(later), Some((now, 503)));
        record(&responses, 200, 1);
        assert_eq!(responses.server_errors(later), None);
    }

    #[test]
    fn a_quiet_backend_fails_after_three_errors_and_not_forever() {
        let now = Instant::now();
        let responses = Responses::new(now);
        record(&responses, 500, 2);
        assert_eq!(responses.server_errors(now), None);

        record(&responses, 500, 1);
        assert!(responses.server_errors(now).is_some());
        assert_eq!(
            responses.server_errors(Instant::now() + ERRORS_EXPIRY),
            None
        );
    }
}

//! Records the recent server errors in a backend's responses to visitors, and in the rechecks that follow such an error.
//!
//! A quiet site has too few visitors to show that it fails, or that it has been repaired. Its check path shows both.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time after its last server error at which a backend without visitors no longer counts as failing.
const ERRORS_EXPIRY: Duration = Duration::from_secs(120);

/// Number of rechecks that have to fail in a row before a backend counts as failing.
const FAILED_RECHECKS_MIN: u32 = 3;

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
    /// The number of rechecks that have failed in a row; `None` unless the backend is being rechecked.
    failed_rechecks: Option<u32>,
}

impl Responses {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            history: AtomicU64::new(History::default().0),
            state: Mutex::new(State {
                failing_since: None,
                last_error: (now, StatusCode::GATEWAY_TIMEOUT.as_u16()),
                failed_rechecks: None,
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

    /// Notes that rechecks begin. Returns false if they have begun already.
    pub(crate) fn begin_rechecks(&self) -> bool {
        let failed = &mut self.state.lock().failed_rechecks;
        let is_first = failed.is_none();
        failed.get_or_insert(0);
        is_first
    }

    /// Records a recheck that got a server error, or no `status` at all.
    pub(crate) fn fail_recheck(&self, status: Option<u16>, now: Instant) {
        let mut state = self.state.lock();
        state.last_error = (now, status.unwrap_or(state.last_error.1));
        state.failed_rechecks = state.failed_rechecks.map(|failed| failed.saturating_add(1));
    }

    /// Ends the rechecks with one that has passed. If the one before had failed, the backend has been repaired. Otherwise
    /// the check path is not affected by the fault, and says nothing about it.
    pub(crate) fn pass_recheck(&self) {
        let mut state = self.state.lock();
        if state.failed_rechecks.take() > Some(0) {
            self.history.store(History::default().0, Relaxed);
            state.failing_since = None;
        }
    }

    /// If most responses are server errors, returns the time of the call that first noticed this, and the last status.
    pub(crate) fn server_errors(&self, now: Instant) -> Option<(Instant, u16)> {
        let history = History(self.history.load(Relaxed));
        let mut state = self.state.lock();
        let (last_error, status) = state.last_error;

        // Between the two thresholds the state is kept, so that a backend near one of them does not flap.
        if state.failed_rechecks >= Some(FAILED_RECHECKS_MIN) {
            state.failing_since.get_or_insert(now);
        } else if history.has_recovered() || now - last_error >= ERRORS_EXPIRY {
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
    fn rechecks_confirm_one_error_and_end_the_failure_after_a_repair() {
        let now = Instant::now();
        let responses = Responses::new(now);
        record(&responses, 200, 1000);
        record(&responses, 500, 1);
        assert!(responses.begin_rechecks() && !responses.begin_rechecks());

        for _ in 0..FAILED_RECHECKS_MIN {
            assert_eq!(responses.server_errors(now), None);
            responses.fail_recheck(Some(502), now);
        }
        assert_eq!(responses.server_errors(now), Some((now, 502)));

        record(&responses, 500, 32);
        responses.pass_recheck();
        assert_eq!(responses.server_errors(now), None);
    }

    #[test]
    fn a_check_path_that_has_never_failed_does_not_hide_the_errors_of_visitors() {
        let now = Instant::now();
        let responses = Responses::new(now);
        record(&responses, 500, 3);
        assert!(responses.begin_rechecks());

        responses.pass_recheck();
        assert_eq!(responses.server_errors(now), Some((now, 500)));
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

//! A circuit breaker for each host: after a slow connection failure, requests fail immediately for a while.
//!
//! Without it, on a node that cannot reach any registry, an unresponsive name server would delay in turn every service
//! that is created and every task whose image is missing.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum duration of a slow failure. Faster ones are cheap to repeat.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// Time during which a host is not tried again.
const OPEN_DURATION: Duration = Duration::from_secs(10);

/// Upper bound on remembered hosts; beyond it, all are forgotten.
const HOSTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct CircuitBreaker(Mutex<BTreeMap<String, Failure>>);

struct Failure {
    since: Instant,
    kind: io::ErrorKind,
    reason: String,
}

impl CircuitBreaker {
    /// Returns the error of the last attempt if that was slow and recent.
    pub(super) fn check(&self, host: &str, now: Instant) -> io::Result<()> {
        let breaker = self.0.lock();
        match breaker.get(host) {
            Some(failure) if now.duration_since(failure.since) < OPEN_DURATION => {
                Err(io::Error::new(failure.kind, failure.reason.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Remembers a failed attempt that began at `started`, if it was slow.
    pub(super) fn record_failure(
        &self,
        host: &str,
        error: &io::Error,
        started: Instant,
        now: Instant,
    ) {
        if now.duration_since(started) < SLOW_FAILURE {
            return;
        }

        tracing::debug!(host, %error, "opening the circuit breaker after a slow connection failure");
        let mut breaker = self.0.lock();
        if breaker.len() >= HOSTS_MAX {
            breaker.clear();
        }
        let failure = Failure {
            since: now,
            kind: error.kind(),
            reason: error.to_string(),
        };
        breaker.insert(host.to_owned(), failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_failure_opens_the_breaker_for_a_while() {
        let breaker = CircuitBreaker::default();
        let start = Instant::now();
        let failed = io::Error::new(io::ErrorKind::TimedOut, "nobody knows that name");
        breaker.record_failure("quick.example", &failed, start, start + SLOW_FAILURE / 2);
        breaker.record_failure("slow.example", &failed, start, start + SLOW_FAILURE);
        let at = |host: &str, after: Duration| {
            breaker
                .check(host, start + SLOW_FAILURE + after)
                .map_err(|e| e.to_string())
        };
        assert_eq!(at("quick.example", Duration::ZERO), Ok(()));
        assert_eq!(
            at("slow.example", OPEN_DURATION / 2),
            Err("nobody knows that name".to_owned())
        );
        assert_eq!(at("slow.example", OPEN_DURATION), Ok(()));
        for number in 0..1000 {
            breaker.record_failure(&number.to_string(), &failed, start, start + SLOW_FAILURE);
        }
        assert!(breaker.0.lock().len() <= HOSTS_MAX);
    }
}

//! Remembers hosts that were slow to refuse a connection. For a while, requests to them fail at once instead of waiting
//! again.
//!
//! Without this, on a node that reaches no registry, a silent name server would delay every service that is created and
//! every task whose image is missing, one after another.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Duration from which a failure counts as slow. Faster ones can be repeated at no cost.
const SLOW: Duration = Duration::from_secs(1);

/// Time during which a host is not tried again.
const SILENCE: Duration = Duration::from_secs(10);

/// Upper bound on remembered hosts; beyond it, all are forgotten.
const HOSTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Silences(Mutex<BTreeMap<String, Silence>>);

struct Silence {
    since: Instant,
    kind: io::ErrorKind,
    reason: String,
}

impl Silences {
    /// Returns the error of the last attempt if that was slow and recent.
    pub(super) fn check(&self, host: &str, now: Instant) -> io::Result<()> {
        let silences = self.0.lock();
        match silences.get(host) {
            Some(silence) if now.duration_since(silence.since) < SILENCE => {
                Err(io::Error::new(silence.kind, silence.reason.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Remembers a failed attempt that began at `began`, if it was slow.
    pub(super) fn remember(&self, host: &str, error: &io::Error, began: Instant, now: Instant) {
        if now.duration_since(began) < SLOW {
            return;
        }
        let mut silences = self.0.lock();
        if silences.len() >= HOSTS_MAX {
            silences.clear();
        }
        let silence = Silence { since: now, kind: error.kind(), reason: error.to_string() };
        silences.insert(host.to_owned(), silence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_that_timed_out_is_left_alone_for_a_while() {
        let silences = Silences::default();
        let start = Instant::now();
        let failed = io::Error::new(io::ErrorKind::TimedOut, "nobody knows that name");
        silences.remember("quick.example", &failed, start, start + SLOW / 2);
        silences.remember("slow.example", &failed, start, start + SLOW);
        let at = |host: &str, after: Duration| silences.check(host, start + SLOW + after).map_err(|e| e.to_string());
        assert_eq!(at("quick.example", Duration::ZERO), Ok(()));
        assert_eq!(at("slow.example", SILENCE / 2), Err("nobody knows that name".to_owned()));
        assert_eq!(at("slow.example", SILENCE), Ok(()));
        for number in 0..1000 {
            silences.remember(&number.to_string(), &failed, start, start + SLOW);
        }
        assert!(silences.0.lock().len() <= HOSTS_MAX);
    }
}

//! Keeps the last requests of the host names that someone follows.
//!
//! Nothing is recorded unless a reader has asked within [`FOLLOW_TIME`], so other requests pay for one atomic load.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::clock::AtomicInstant;

/// Time for which requests are recorded after a read.
const FOLLOW_TIME: Duration = Duration::from_secs(15);

/// Upper bound on the requests that are kept for one host name. The oldest are dropped.
const REQUESTS_MAX: usize = 1000;

/// Upper bound on the host names that are followed at once.
const HOSTS_MAX: usize = 64;

/// A request that has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedRequest {
    /// Time of its end, in nanoseconds since 1970. It is unique within a host name.
    pub time: u64,
    pub client: IpAddr,
    pub method: String,
    /// The host and the path, without the query. A long one is cut off.
    pub target: String,
    pub status: u16,
    pub bytes: u64,
    pub duration: Duration,
    /// Name of the task that responded.
    pub task: Option<String>,
    /// The type of the proxy's own error.
    pub error: Option<String>,
}

/// The requests since a reader's last read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestBatch {
    pub requests: Vec<LoggedRequest>,
    /// What the next read passes as `after`.
    pub cursor: u64,
    /// True if requests were dropped before this read.
    pub has_gap: bool,
}

/// The recorded requests of all host names.
pub(crate) struct RequestLog {
    hosts: Mutex<HashMap<String, Followed>>,
    /// The latest [`Followed::until`].
    until: AtomicInstant,
}

struct Followed {
    until: Instant,
    requests: VecDeque<LoggedRequest>,
    /// No later request has this time or an earlier one, even if the clock is set back.
    newest: u64,
    /// The time of the last request that was dropped.
    dropped: u64,
}

impl RequestLog {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            hosts: Mutex::default(),
            until: AtomicInstant::new(now),
        }
    }

    pub(crate) fn is_followed(&self, host: &str, now: Instant) -> bool {
        now < self.until.get()
            && self
                .hosts
                .lock()
                .get(host)
                .is_some_and(|followed| now < followed.until)
    }

    pub(crate) fn record(&self, host: &str, mut request: LoggedRequest) {
        let mut hosts = self.hosts.lock();
        let Some(followed) = hosts.get_mut(host) else {
            return;
        };

        request.time = request.time.max(followed.newest + 1);
        followed.newest = request.time;
        followed.requests.push_back(request);
        if followed.requests.len() > REQUESTS_MAX
            && let Some(oldest) = followed.requests.pop_front()
        {
            followed.dropped = oldest.time;
        }
    }

    /// Returns the requests after a cursor, and continues to record. Without a cursor, it only returns the first one.
    /// Returns `None` if too many names are followed.
    pub(crate) fn read(
        &self,
        host: &str,
        after: Option<u64>,
        time: u64,
        now: Instant,
    ) -> Option<RequestBatch> {
        let mut hosts = self.hosts.lock();
        hosts.retain(|_, followed| now < followed.until);
        if hosts.len() >= HOSTS_MAX && !hosts.contains_key(host) {
            return None;
        }

        let until = now + FOLLOW_TIME;
        self.until.set(until);
        let followed = hosts.entry(host.to_owned()).or_insert_with(|| Followed {
            until,
            requests: VecDeque::new(),
            newest: time,
            // A reader with a cursor has missed the requests until now, as after a restart.
            dropped: time,
        });
        followed.until = until;

        let after = after.unwrap_or(followed.newest);
        let new = followed
            .requests
            .iter()
            .filter(|request| request.time > after);
        Some(RequestBatch {
            requests: new.cloned().collect(),
            cursor: followed.newest,
            has_gap: after < followed.dropped,
        })
    }
}

/// Returns the time of day in nanoseconds since 1970.
pub(crate) fn time_of_day() -> u64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_nanos().try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(time: u64) -> LoggedRequest {
        LoggedRequest {
            time,
            client: [192, 0, 2, 1].into(),
            method: "GET".into(),
            target: "a.test/".into(),
            status: 200,
            bytes: 0,
            duration: Duration::ZERO,
            task: None,
            error: None,
        }
    }

    #[test]
    fn a_name_is_recorded_only_while_it_is_read() {
        let now = Instant::now();
        let log = RequestLog::new(now);
        assert!(!log.is_followed("a.test", now));

        log.read("a.test", None, 100, now).unwrap();
        assert!(log.is_followed("a.test", now));
        assert!(!log.is_followed("b.test", now));
        assert!(!log.is_followed("a.test", now + FOLLOW_TIME));
    }

    #[test]
    fn a_reader_gets_each_request_once_or_learns_of_the_gap() {
        let now = Instant::now();
        let log = RequestLog::new(now);
        let read = |after| log.read("a.test", after, 100, now).unwrap();
        let first = read(None);

        // The clock has been set back.
        log.record("a.test", request(50));
        let second = read(Some(first.cursor));
        assert_eq!((second.requests.len(), second.has_gap), (1, false));
        assert_eq!(read(Some(second.cursor)).requests, []);

        for _ in 0..=REQUESTS_MAX {
            log.record("a.test", request(200));
        }
        let third = read(Some(second.cursor));
        assert_eq!((third.requests.len(), third.has_gap), (REQUESTS_MAX, true));
    }
}

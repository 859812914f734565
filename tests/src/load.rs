//! Sends requests at a steady rate through published ports, each on a new connection, and records the results.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::evidence::Responder;
use crate::http;
use crate::lab::Lab;
use crate::wait::wait_until;

/// Number of sending threads. A request that waits for a dead backend blocks one of them.
const SENDERS: u32 = 16;

/// Timeout of one request, after which it counts as failed.
const REQUEST_WAIT: Duration = Duration::from_secs(10);

/// Timeout until the load has sent the least number of requests.
const LEAST_WAIT: Duration = Duration::from_secs(60);

/// One request and its result.
#[derive(Debug, Clone)]
pub struct Request {
    /// Address that the request went to.
    pub to: SocketAddr,
    /// Time at which the connection was started.
    pub begun: Instant,
    /// Time of the answer or of the failure.
    pub ended: Instant,
    /// The task that answered, or the error.
    pub result: Result<Responder, String>,
}

/// A running load. Dropping it stops it.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
    senders: Vec<JoinHandle<Result<Vec<Request>>>>,
}

impl Load {
    /// Starts to send `per_second` requests to `port`, through each of `nodes` in turn.
    pub fn start(lab: &Lab, nodes: &[usize], port: u16, per_second: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicUsize::new(0));
        let addresses: Vec<_> = nodes
            .iter()
            .map(|node| SocketAddr::new(lab.node(*node).address(), port))
            .collect();
        let start = Instant::now();
        let period = Duration::from_secs(1) / per_second;

        let spawn_sender = |number: u32| {
            let stop = stop.clone();
            let sent = sent.clone();
            let addresses = addresses.clone();
            let namespace = lab.client_namespace();
            std::thread::spawn(move || {
                http::enter(namespace.as_deref())?;

                let mut requests = Vec::new();
                let mut turn = number;
                while !stop.load(Ordering::Relaxed) {
                    std::thread::sleep(
                        (start + period * turn).saturating_duration_since(Instant::now()),
                    );

                    let begun = Instant::now();
                    let address = addresses[turn as usize % addresses.len()];
                    let result = http::get(address, "/", REQUEST_WAIT)
                        .and_then(|answer| Responder::read(&answer));
                    let result = result.map_err(|error| format!("{error:#}"));

                    requests.push(Request {
                        to: address,
                        begun,
                        ended: Instant::now(),
                        result,
                    });
                    sent.fetch_add(1, Ordering::Relaxed);
                    turn += SENDERS;
                }
                Ok(requests)
            })
        };

        Self {
            senders: (0..SENDERS).map(spawn_sender).collect(),
            sent,
            stop,
        }
    }

    /// Stops the load and returns all requests, ordered by their start.
    pub fn stop(mut self) -> Result<Vec<Request>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for sender in std::mem::take(&mut self.senders) {
            all.extend(
                sender
                    .join()
                    .unwrap_or_else(|_| anyhow::bail!("a sender panicked"))?,
            );
        }
        all.sort_by_key(|request| request.begun);
        Ok(all)
    }
}

impl Load {
    /// Waits until `least` requests have succeeded or failed.
    pub fn wait_for_requests(&self, least: usize) -> Result<()> {
        wait_until("there was some load", LEAST_WAIT, || {
            Ok(self.sent.load(Ordering::Relaxed) >= least)
        })
        .map(drop)
    }

    /// Stops the load once it has sent `least` requests, and returns all of them. Fails if any request failed.
    pub fn stop_without_loss(self, least: usize) -> Result<Vec<Request>> {
        self.wait_for_requests(least)?;
        let requests = self.stop()?;

        let failed: Vec<&String> = requests
            .iter()
            .filter_map(|request| request.result.as_ref().err())
            .collect();
        println!("{} requests, {} failed", requests.len(), failed.len());
        ensure!(
            failed.is_empty(),
            "{} of {} requests failed: {:?}",
            failed.len(),
            requests.len(),
            failed.first()
        );
        Ok(requests)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The result of a load, relative to the onset of a fault.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of all requests.
    pub all: usize,
    /// Errors of the requests that ended before the onset.
    pub failed_before: Vec<String>,
    /// Number of requests that were open during the onset.
    pub open: usize,
    /// Number of the open requests that failed.
    pub failed_open: usize,
    /// Errors of the requests that started after the onset. There should be none.
    pub failed_after: Vec<String>,
}

impl Tally {
    /// Counts requests by whether they ended before `onset`, were open then, or started later. The onset is a span, as
    /// the first process that is killed can reset a connection before the last one has got its signal.
    pub fn of(requests: &[Request], onset: &Range<Instant>) -> Self {
        let mut tally = Self {
            all: requests.len(),
            ..Self::default()
        };
        for request in requests {
            let failure = request.result.as_ref().err();
            if request.begun > onset.end {
                tally.failed_after.extend(failure.cloned());
            } else if request.ended >= onset.start {
                tally.open += 1;
                tally.failed_open += usize::from(failure.is_some());
            } else {
                tally.failed_before.extend(failure.cloned());
            }
        }
        tally
    }

    /// Returns a description of each failure that the fault does not excuse: those of requests that were not open at
    /// its onset.
    pub fn faults(&self) -> Vec<String> {
        let before = self
            .failed_before
            .iter()
            .map(|error| format!("a request before the fault failed: {error}"));
        let after = self
            .failed_after
            .iter()
            .map(|error| format!("a request begun after the fault failed: {error}"));
        before.chain(after).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_sorted_around_the_onset() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let request = |begun, ended, ok: bool| Request {
            to: SocketAddr::from(([127, 0, 0, 1], 80)),
            begun: at(begun),
            ended: at(ended),
            result: if ok {
                Ok(Responder {
                    task: "t".into(),
                    slot: "1".into(),
                    node: "n".into(),
                })
            } else {
                Err(format!("failed {begun}"))
            },
        };
        let requests = [
            request(0, 5, true),
            request(1, 5, false),
            request(8, 12, false),
            request(9, 12, true),
            request(9, 11, false),
            request(11, 13, false),
            request(13, 15, false),
        ];
        let tally = Tally::of(&requests, &(at(10)..at(12)));
        assert_eq!((tally.all, tally.open, tally.failed_open), (7, 4, 3));
        assert_eq!(tally.failed_before, ["failed 1"]);
        assert_eq!(tally.failed_after, ["failed 13"]);
        assert_eq!(tally.faults().len(), 2);
    }
}

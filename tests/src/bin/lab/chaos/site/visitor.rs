//! The visitor: requests a page and writes a numbered row at a fixed rate, whether or not earlier requests have ended.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use shoal_tests::http;
use shoal_tests::lab::Lab;

/// Host name of the site's route.
pub(super) const HOST: &str = "site.test";

const INTERVAL: Duration = Duration::from_millis(250);

/// Time after which a request counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time without a failed request after which the site serves steadily.
pub(super) const STEADY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Page,
    Write,
}

/// A request that has ended.
#[derive(Debug, Clone, Copy)]
struct Visit {
    request: Request,
    /// For a write, this is the number of the row.
    number: u64,
    sent: Instant,
    is_served: bool,
}

/// A visitor. It stops when it is dropped.
pub(super) struct Visitor {
    lab: Lab,
    /// The node that gets the requests.
    ingress: AtomicUsize,
    visits: Arc<Mutex<Vec<Visit>>>,
}

impl Visitor {
    pub(super) fn start(lab: &Lab) -> Arc<Self> {
        let visitor = Arc::new(Self {
            lab: lab.clone(),
            ingress: AtomicUsize::new(1),
            visits: Arc::default(),
        });

        let weak = Arc::downgrade(&visitor);
        thread::spawn(move || {
            for number in 0.. {
                let Some(visitor) = weak.upgrade() else {
                    break;
                };
                visitor.send(Request::Page, number);
                visitor.send(Request::Write, number);
                drop(visitor);
                thread::sleep(INTERVAL);
            }
        });
        visitor
    }

    pub(super) fn ingress(&self) -> usize {
        self.ingress.load(Ordering::SeqCst)
    }

    pub(super) fn move_to(&self, node: usize) {
        self.ingress.store(node, Ordering::SeqCst);
    }

    /// Returns the outage of one kind of request since `start`.
    pub(super) fn outage(&self, request: Request, start: Instant) -> Duration {
        outage(&self.visits.lock(), request, start)
    }

    /// Returns true if one kind of request has recently been served without a failure.
    pub(super) fn is_steady(&self, request: Request) -> bool {
        is_steady(&self.visits.lock(), request, Instant::now())
    }

    /// Returns true if both kinds of request are steady.
    pub(super) fn is_served(&self) -> bool {
        self.is_steady(Request::Page) && self.is_steady(Request::Write)
    }

    /// Returns the acknowledged rows that the database does not have.
    pub(super) fn lost_rows(&self) -> Result<BTreeSet<u64>> {
        let mut rows = BTreeSet::new();
        for visit in self.visits.lock().iter() {
            if visit.request == Request::Write && visit.is_served {
                rows.insert(visit.number);
            }
        }

        for stored in get(&self.lab, self.ingress(), "/rows")?.lines() {
            rows.remove(&stored.parse()?);
        }
        Ok(rows)
    }

    fn send(&self, request: Request, number: u64) {
        let path = match request {
            Request::Page => "/".to_owned(),
            Request::Write => format!("/write/{number}"),
        };
        let (lab, ingress, visits) = (self.lab.clone(), self.ingress(), self.visits.clone());
        let sent = Instant::now();
        thread::spawn(move || {
            let is_served = get(&lab, ingress, &path).is_ok();
            visits.lock().push(Visit {
                request,
                number,
                sent,
                is_served,
            });
        });
    }
}

fn get(lab: &Lab, ingress: usize, path: &str) -> Result<String> {
    let address = SocketAddr::new(lab.node(ingress).address(), 80);
    let response = http::in_namespace(lab.client_namespace().as_deref(), || {
        http::get_from_host(address, HOST, path, REQUEST_TIMEOUT)
    })?;
    ensure!(
        response.status == 200,
        "GET {path}: status {}",
        response.status
    );
    Ok(String::from_utf8(response.body)?)
}

/// Counts one interval for each failed request. So 9 s in which every third request fails are an outage of 3 s.
fn outage(visits: &[Visit], request: Request, start: Instant) -> Duration {
    let failed =
        |visit: &&Visit| visit.request == request && visit.sent >= start && !visit.is_served;
    visits.iter().filter(failed).map(|_| INTERVAL).sum()
}

fn is_steady(visits: &[Visit], request: Request, now: Instant) -> bool {
    // A request that times out is recorded late, so the window is longer by the timeout.
    let window = STEADY + REQUEST_TIMEOUT;
    let (recent, earlier): (Vec<&Visit>, Vec<&Visit>) = visits
        .iter()
        .filter(|visit| visit.request == request)
        .partition(|visit| now.duration_since(visit.sent) <= window);
    !earlier.is_empty() && !recent.is_empty() && recent.iter().all(|visit| visit.is_served)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_counts_the_failures_of_one_kind_since_the_start() {
        let start = Instant::now();
        let visits = writes(start, "x..xxxx.x.");

        assert_eq!(outage(&visits, Request::Write, start), INTERVAL * 6);
        assert_eq!(
            outage(&visits, Request::Write, start + INTERVAL),
            INTERVAL * 5
        );
        assert_eq!(outage(&visits, Request::Page, start), Duration::ZERO);
    }

    #[test]
    fn steady_means_a_whole_window_without_a_failure() {
        let start = Instant::now();
        let (short, long) = (".".repeat(20), ".".repeat(60));
        for (name, results, want) in [
            ("an old failure", format!("xx{long}"), true),
            ("a recent failure", format!("{long}x{short}"), false),
            ("too few requests", short, false),
        ] {
            let visits = writes(start, &results);
            let now = visits.last().unwrap().sent;
            assert_eq!(is_steady(&visits, Request::Write, now), want, "{name}");
        }
    }

    /// Returns a write for each character; `x` is a failure.
    fn writes(start: Instant, results: &str) -> Vec<Visit> {
        let write = |(number, result): (u32, char)| Visit {
            request: Request::Write,
            number: number.into(),
            sent: start + INTERVAL * number,
            is_served: result != 'x',
        };
        (0..).zip(results.chars()).map(write).collect()
    }
}

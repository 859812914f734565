//! The handle to a proxy: applies routing tables, accepts connections and distributes them over the workers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use shoal_balancer::judge::Verdict;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::canary::Outcome;
use crate::canary::{self, CanaryChecks};
use crate::config::Config;
use crate::handshake::Accepted;
use crate::recheck;
use crate::request_log::{self, RequestBatch};
use crate::router::Router;
use crate::server;
use crate::table::{Route, Scheme, Table};
use crate::worker::{Shared, Worker};

/// Delay after a failed accept, so that other connections can close and free descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum time between two warnings about failed accepts.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which a shutdown checks for open connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A reverse proxy. Clones share everything.
#[derive(Clone)]
pub struct Proxy {
    shared: Arc<Shared>,
    workers: Arc<[Arc<Worker>]>,
    /// Locked while a table is applied, as each table builds on the previous one.
    canaries: Arc<Mutex<CanaryChecks>>,
}

impl Proxy {
    /// Returns a proxy without routes. It has no thread, socket or timer of its own.
    pub fn new(config: Config) -> Self {
        let shared = Arc::new(Shared::new(&config, Instant::now()));
        let workers = config
            .runtimes
            .into_iter()
            .enumerate()
            .map(|(index, runtime)| Arc::new(Worker::new(index, runtime, shared.clone())))
            .collect();
        Self {
            shared,
            workers,
            canaries: Arc::default(),
        }
    }

    /// Returns the requests to the routes of `host` since a cursor, and records further ones for a while. Returns `None`
    /// if too many names are being followed.
    pub fn read_requests(&self, host: &str, after: Option<u64>) -> Option<RequestBatch> {
        let log = &self.shared.request_log;
        log.read(host, after, request_log::time_of_day(), Instant::now())
    }

    /// Replaces the table for all further requests and handshakes. No client connection is closed. Connections to
    /// backends that are no longer listed are closed as soon as they are idle.
    pub fn apply(&self, table: Table) {
        let mut canaries = self.canaries.lock();
        let Shared {
            router, metrics, ..
        } = &*self.shared;
        metrics.prune();

        let previous = router.borrow().clone();
        let next = Arc::new(Router::new(
            table,
            &previous,
            self.workers.len(),
            metrics,
            &self.shared.budgets,
            Instant::now(),
        ));

        // The table is published first, because new checks and the requests that `retire` wakes read it.
        router.send_replace(next.clone());
        previous.retire(&next);
        canaries.follow(&next, &self.workers[0]);
    }

    /// Updates the round-trip time to each node in the current table.
    pub fn set_distances(&self, distance_to: impl Fn(u128) -> Duration) {
        for upstream in self.shared.router.borrow().upstreams.values() {
            upstream.set_distance(distance_to(upstream.endpoint.node));
        }
    }

    /// Returns the verdicts on the canaries, the most important first.
    pub fn verdicts(&self) -> Vec<(u128, Verdict)> {
        self.canaries.lock().verdicts()
    }

    /// Completes when a verdict may have changed since the last call.
    pub async fn verdicts_changed(&self) {
        self.shared.verdicts_changed.notified().await;
    }

    /// Requests the check path of a route from one of its backends, and returns the status, or why there is none.
    /// The route need not be in the table.
    pub async fn check(&self, route: Route) -> Result<u16, String> {
        let shared = self.shared.clone();
        let (host, root) = (route.host.clone(), format!("{}/", route.path));
        let checked = self.workers[0].runtime.spawn(canary::check(shared, route));
        match checked.await {
            Ok(Outcome::Status(status)) => {
                // The site may have no visitor who would show this failure.
                if status >= 500
                    && let Some(route) = self.shared.router.borrow().route(&host, &root)
                {
                    for backend in &route.upstreams {
                        recheck::start(&self.workers[0], route, backend);
                    }
                }
                Ok(status)
            }
            Ok(Outcome::Silent(error)) => Err(error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the tasks that have not responded, or have mostly returned server errors, for at least `duration`. Each
    /// task maps to the cause.
    pub fn failing_tasks(&self, duration: Duration) -> BTreeMap<u128, String> {
        let now = Instant::now();
        let mut failing = BTreeMap::new();
        for upstream in self.shared.router.borrow().upstreams.values() {
            let (since, cause) = if let Some((since, error)) = upstream.failure() {
                (since, format!("{error}; check the route's protocol"))
            } else if let Some((since, status)) = upstream.responses.server_errors(now) {
                (since, format!("most responses have status {status}"))
            } else {
                continue;
            };

            // If the node is suspect, the failure says nothing about the task.
            if now - since >= duration && !upstream.is_suspect() {
                failing.insert(upstream.endpoint.task, cause);
            }
        }
        failing
    }

    /// Returns the number of requests in flight.
    pub fn requests(&self) -> usize {
        self.shared.requests.in_flight()
    }

    /// Makes the health path fail from now on. Requests are served as before.
    pub fn announce_shutdown(&self) {
        self.shared.is_shutting_down.store(true, Relaxed);
    }

    /// Makes the health path fail for as long as the connector cannot work.
    pub fn set_stranded(&self, is_stranded: bool) {
        self.shared.is_stranded.store(is_stranded, Relaxed);
    }

    /// Waits, after the listeners have been closed, until all connections have ended or only idle ones are left.
    pub async fn drained(&self) {
        let mut last_busy = Instant::now();
        // An idle connection may still bring a request during its grace period, so the wait has to outlast that.
        while !self.shared.connections.is_empty() && last_busy.elapsed() < 2 * server::CLOSING_GRACE
        {
            sleep(DRAIN_POLL_INTERVAL).await;
            if self.requests() > 0 {
                last_busy = Instant::now();
            }
        }
    }

    /// Accepts connections until the future is dropped. Requests that are in flight at that point run to completion.
    ///
    /// Connections inherit the options of the listener, which should have `TCP_NODELAY` and keep-alive probes.
    pub async fn serve(&self, listener: std::net::TcpListener, scheme: Scheme) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;

        let closing = CancellationToken::new();
        let _close_on_drop = closing.clone().drop_guard();
        let mut next_warning = Instant::now();

        loop {
            let accepted = listener.accept().await;
            let result =
                accepted.and_then(|(socket, peer)| self.spawn(socket, peer.ip(), scheme, &closing));
            if let Err(error) = result {
                if error.kind() == io::ErrorKind::InvalidInput {
                    return Ok(()); // the owner has shut the listener down
                }
                self.shared.metrics.accept_errors.inc();
                if next_warning <= Instant::now() {
                    warn!(%error, "failed to accept an HTTP connection; check the daemon's limit on open files");
                    next_warning = Instant::now() + ACCEPT_WARNING_INTERVAL;
                }
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    fn spawn(
        &self,
        socket: TcpStream,
        peer: IpAddr,
        scheme: Scheme,
        closing: &CancellationToken,
    ) -> io::Result<()> {
        let accepted = Accepted {
            socket: socket.into_std()?,
            // A dual-stack listener reports IPv4 clients as mapped IPv6 addresses, which match no IPv4 network.
            peer: peer.to_canonical(),
            scheme,
        };

        let connections = &self.shared.connections;
        let Some(registration) = connections.register(accepted.peer, Instant::now()) else {
            debug!(client = %accepted.peer, "closing a new connection, as none may be evicted for it");
            self.shared.metrics.connections_dropped.inc();
            return Ok(());
        };

        // Each connection holds one reference to its worker.
        let least_loaded = self
            .workers
            .iter()
            .min_by_key(|worker| Arc::strong_count(worker));
        let worker = least_loaded.expect("the configuration has at least one runtime");
        worker.runtime.spawn(server::serve(
            worker.clone(),
            accepted,
            registration,
            closing.child_token(),
        ));
        Ok(())
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("limits", &self.shared.limits)
            .finish_non_exhaustive()
    }
}

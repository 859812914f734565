//! The handle of a proxy: takes tables, accepts connections and spreads them over the workers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::config::Config;
use crate::handshake::Accepted;
use crate::router::Router;
use crate::server;
use crate::table::{Scheme, Table};
use crate::worker::{Shared, Worker};

/// Delay after a failed accept, so that other connections can close and free descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Least time between two warnings about that.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which a shutdown looks at the open connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A reverse proxy. Clones share everything.
#[derive(Clone)]
pub struct Proxy {
    shared: Arc<Shared>,
    workers: Arc<[Arc<Worker>]>,
    /// Held while a table is applied, as each builds on the one before.
    applying: Arc<Mutex<()>>,
}

impl Proxy {
    /// Returns a proxy without routes. It has no thread, socket or timer of its own.
    pub fn new(config: Config) -> Self {
        let shared = Arc::new(Shared::new(&config, Instant::now()));
        let worker = |(index, runtime)| Arc::new(Worker::new(index, runtime, shared.clone()));
        let workers = config
            .runtimes
            .into_iter()
            .enumerate()
            .map(worker)
            .collect();
        Self {
            shared,
            workers,
            applying: Arc::default(),
        }
    }

    /// Replaces the table for all further requests and handshakes. No client connection is closed. Connections to
    /// backends that are no longer listed are closed as soon as they are idle.
    pub fn apply(&self, table: Table) {
        let _applying = self.applying.lock();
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
        router.send_replace(next.clone());
        previous.retire(&next);
    }

    /// Returns the tasks that have answered nothing for at least `duration`, each with the cause.
    pub fn failing_tasks(&self, duration: Duration) -> BTreeMap<u128, String> {
        let mut failing = BTreeMap::new();
        for upstream in self.shared.router.borrow().upstreams.values() {
            if let Some((since, error)) = upstream.failure()
                && since.elapsed() >= duration
                && !upstream.is_suspect()
            {
                failing.insert(upstream.endpoint.task, error.to_string());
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

    /// Waits, after the listeners were closed, until the connections have ended or only silent ones are left.
    pub async fn drained(&self) {
        let mut last_busy = Instant::now();
        while !self.shared.connections.is_empty() && last_busy.elapsed() < 2 * server::CLOSING_GRACE
        {
            sleep(DRAIN_POLL_INTERVAL).await;
            if self.requests() > 0 {
                last_busy = Instant::now();
            }
        }
    }

    /// Accepts connections until the future is dropped. Requests that have begun by then are finished.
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

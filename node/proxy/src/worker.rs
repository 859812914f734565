//! The state that all connections share, and the state of each thread.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::balancer::Upstream;
use crate::budget::Budget;
use crate::config::{Config, Connector, Limits};
use crate::connections::ConnectionTable;
use crate::metrics::Metrics;
use crate::passwords::Verifier;
use crate::pool::Connection;
use crate::quota::{RateLimiter, RequestQuota};
use crate::request_log::RequestLog;
use crate::router::{Budgets, Router};
use crate::table::Protocol;
use crate::tls;

/// One service may have this many requests in flight for each that is still free.
const SERVICE_FACTOR: usize = 7;

/// The state that all workers share.
pub(crate) struct Shared {
    pub(crate) limits: Limits,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) router: watch::Sender<Arc<Router>>,
    pub(crate) tls: TlsAcceptor,
    pub(crate) tls_for_proxies: TlsAcceptor,
    pub(crate) tls_to_backends: TlsConnector,
    pub(crate) budgets: Budgets,
    pub(crate) is_shutting_down: AtomicBool,
    pub(crate) is_stranded: AtomicBool,
    pub(crate) connections: Arc<ConnectionTable>,
    pub(crate) requests: RequestQuota,
    pub(crate) handshakes: RateLimiter,
    pub(crate) resets: RateLimiter,
    pub(crate) verifier: Verifier,
    pub(crate) request_log: RequestLog,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) verdicts_changed: Notify,
}

impl Shared {
    pub(crate) fn new(config: &Config, now: Instant) -> Self {
        let limits = config.limits;
        let router = watch::Sender::default();
        Self {
            limits,
            connector: config.connector.clone(),
            tls: tls::acceptor(router.subscribe(), false),
            tls_for_proxies: tls::acceptor(router.subscribe(), true),
            tls_to_backends: Arc::new(shoal_tls::with_http1(shoal_tls::unverified_client())).into(),
            budgets: Budgets {
                requests: Budget::new(limits.requests, SERVICE_FACTOR),
                buffers: config.buffers.clone(),
            },
            is_shutting_down: AtomicBool::new(false),
            is_stranded: AtomicBool::new(false),
            router,
            connections: ConnectionTable::new(limits.connections),
            requests: RequestQuota::new(limits.requests),
            handshakes: RateLimiter::new(limits.handshakes_per_second, now),
            resets: RateLimiter::new(limits.resets_per_second, now),
            verifier: Verifier::new(config.password_runtime.clone(), now),
            request_log: RequestLog::new(now),
            metrics: config.metrics.clone(),
            verdicts_changed: Notify::new(),
        }
    }

    /// Opens a new connection to a backend.
    pub(crate) async fn connect(&self, backend: &Upstream) -> io::Result<Connection> {
        let mut stream = self
            .connector
            .connect(backend.endpoint, &backend.buffers)
            .await?;
        if backend.protocol == Protocol::Https {
            // A wildcard route has no name for SNI. The address stands in for it, and addresses are not sent in SNI.
            let name = backend
                .server_name
                .clone()
                .unwrap_or(backend.endpoint.address.ip().into());
            stream = Box::new(Box::pin(self.tls_to_backends.connect(name, stream)).await?);
        }

        backend.record_success(Instant::now());
        Connection::handshake(stream, backend.protocol, &backend.buffers).await
    }

    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        self.router.borrow().trusted_proxies.contains(peer)
    }
}

/// One thread. It has its own connections to backends, so a request wakes no other thread.
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) runtime: Handle,
    pub(crate) rng: Mutex<SmallRng>,
    pub(crate) shared: Arc<Shared>,
}

impl Worker {
    pub(crate) fn new(index: usize, runtime: Handle, shared: Arc<Shared>) -> Self {
        Self {
            index,
            runtime,
            rng: Mutex::new(SmallRng::seed_from_u64(index as u64)),
            shared,
        }
    }
}

//! The state that all connections share, and the state of each thread.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::config::{Config, Connector, Limits};
use crate::connections::ConnectionTable;
use crate::metrics::Metrics;
use crate::quota::{RateLimiter, RequestQuota};
use crate::router::Router;
use crate::tls;

/// The state that all workers share.
pub(crate) struct Shared {
    pub(crate) limits: Limits,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) router: watch::Sender<Arc<Router>>,
    pub(crate) tls: TlsAcceptor,
    pub(crate) connections: Arc<ConnectionTable>,
    pub(crate) requests: RequestQuota,
    pub(crate) handshakes: RateLimiter,
    pub(crate) resets: RateLimiter,
    pub(crate) metrics: Arc<Metrics>,
}

impl Shared {
    pub(crate) fn new(config: &Config, now: Instant) -> Self {
        let limits = config.limits;
        let router = watch::Sender::default();
        Self {
            limits,
            connector: config.connector.clone(),
            tls: tls::acceptor(router.subscribe()),
            router,
            connections: ConnectionTable::new(limits.connections),
            requests: RequestQuota::new(limits.requests),
            handshakes: RateLimiter::new(limits.handshakes_per_second, now),
            resets: RateLimiter::new(limits.resets_per_second, now),
            metrics: config.metrics.clone(),
        }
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

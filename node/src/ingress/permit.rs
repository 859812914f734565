//! Connection limits of the ingress. Each connection needs a permit from the node's pool, and a tunnelled one also
//! needs a reservation in the pool for its peer. When a pool is full, [`shoal_control::network::connections`] chooses a
//! connection to evict.

use std::future;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_control::network::connections::{ConnectionId, ConnectionTable, Full, client_key};
use shoal_protocol::{NodeId, Time};
use shoal_semaphore::Limits;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::Shared;
use super::port::Port;

/// How long a client waits for a permit before its connection is reset.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits on the connections that wait for a permit, in total and per client. Others are reset.
pub(super) const WAITING: Limits = Limits::new(1024, 256);

/// Interval at which waiting clients retry. No notification is sent when a connection becomes idle and thus evictable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Divisor for the share of a node's connections that may go to one other node. The result is below a link's stream
/// limit, which leaves streams for UDP flows and API requests.
const NODE_SHARE: usize = 8;

/// A set of connections that share a limit.
#[derive(Debug)]
pub(super) struct ConnectionPool {
    table: Mutex<ConnectionTable<Arc<Handle>>>,
    /// Notified when a connection has ended.
    freed: Notify,
}

/// A connection's time of last use, and the means to evict it.
#[derive(Debug)]
struct Handle {
    last_used: AtomicU64,
    evict: Mutex<Option<oneshot::Sender<()>>>,
}

/// A connection's entry in a pool. It is released on drop or on eviction.
#[derive(Debug)]
pub(super) struct Reservation {
    pool: Arc<ConnectionPool>,
    id: ConnectionId,
}

/// The permission to forward a connection.
pub(super) struct Permit {
    shared: Arc<Shared>,
    source: (u16, IpAddr),
    handle: Arc<Handle>,
    evicted: oneshot::Receiver<()>,
    _reservation: Reservation,
}

impl Permit {
    /// Waits until a connection of `client` to `port` may be forwarded; `None` if that takes longer than
    /// [`PERMIT_TIMEOUT`] or too many clients are waiting.
    pub(super) async fn acquire(shared: &Arc<Shared>, port: &Port, client: IpAddr) -> Option<Self> {
        let source = (port.published.number, client);
        if let Ok(permit) = Self::try_acquire(shared, source) {
            return Some(permit);
        }

        shared.metrics.paused.add(1);
        let _waiting = shared.waiting.try_acquire(client_key(client))?;

        let deadline = Instant::now() + PERMIT_TIMEOUT;
        while Instant::now() < deadline {
            let retry_at = deadline.min(Instant::now() + RETRY_INTERVAL);
            let _ = timeout_at(retry_at, shared.pool.freed.notified()).await;
            if let Ok(permit) = Self::try_acquire(shared, source) {
                return Some(permit);
            }
        }
        None
    }

    fn try_acquire(shared: &Arc<Shared>, source: (u16, IpAddr)) -> Result<Self, Full> {
        let (evict, evicted) = oneshot::channel();
        let last_used = AtomicU64::new((shared.config.clock)().0);
        let handle = Arc::new(Handle {
            last_used,
            evict: Mutex::new(Some(evict)),
        });

        let reservation = shared.pool.reserve(shared, source, &handle)?;
        Ok(Self {
            shared: shared.clone(),
            source,
            handle,
            evicted,
            _reservation: reservation,
        })
    }

    /// Reserves an entry in the pool of connections to another node.
    pub(super) fn reserve_tunnel(&self, node: NodeId) -> Result<Reservation, Full> {
        self.peer_pool(node)
            .reserve(&self.shared, self.source, &self.handle)
    }

    /// Returns the pool of connections to a node. Before it adds a pool, it removes the empty ones.
    fn peer_pool(&self, node: NodeId) -> Arc<ConnectionPool> {
        let mut pools = self.shared.peer_pools.lock();
        if !pools.contains_key(&node) {
            pools.retain(|_, pool| !pool.is_empty());
        }

        let limit = self.shared.config.connections_max / NODE_SHARE;
        pools
            .entry(node)
            .or_insert_with(|| ConnectionPool::new(limit))
            .clone()
    }

    /// Returns a function that records activity, and a future that completes when the connection is evicted.
    pub(super) fn watch(&mut self) -> (impl Fn(), impl Future<Output = ()>) {
        let Self {
            shared,
            handle,
            evicted,
            ..
        } = self;

        let evicted = async move {
            if evicted.await.is_err() {
                future::pending().await
            }
        };
        (move || handle.touch((shared.config.clock)()), evicted)
    }
}

impl ConnectionPool {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::new(ConnectionTable::new(max)),
            freed: Notify::new(),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table().is_empty()
    }

    fn reserve(
        self: &Arc<Self>,
        shared: &Shared,
        source: (u16, IpAddr),
        handle: &Arc<Handle>,
    ) -> Result<Reservation, Full> {
        let now = (shared.config.clock)();
        let (id, evicted) =
            self.table()
                .add(source, handle.clone(), |handle| handle.last_used(), now)?;
        if let Some(evicted) = evicted {
            evicted.evict();
            shared.metrics.connections_evicted.add(1);
        }

        Ok(Reservation {
            pool: self.clone(),
            id,
        })
    }

    fn table(&self) -> MutexGuard<'_, ConnectionTable<Arc<Handle>>> {
        self.table.lock()
    }
}

impl Handle {
    fn touch(&self, now: Time) {
        self.last_used.store(now.0, Ordering::Relaxed);
    }

    fn last_used(&self) -> Time {
        Time(self.last_used.load(Ordering::Relaxed))
    }

    fn evict(&self) {
        let evict = self.evict.lock().take();
        if let Some(evict) = evict {
            // An error means that the connection has just ended.
            let _ = evict.send(());
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let ended = self.pool.table().remove(self.id);
        drop(ended);
        self.pool.freed.notify_one();
    }
}

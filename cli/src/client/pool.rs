//! A pool of keep-alive connections over ssh, where each new connection starts a shell and costs several round trips.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use super::RequestBody;

/// Upper bound on the requests that wait for the start of their response; further ones are queued. By default, sshd
/// allows ten sessions per login.
const REQUESTS_MAX: usize = 6;
/// Idle time after which a connection is discarded. The daemon closes it after 120 s, and requests are never retried.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// An HTTP connection to the daemon.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) sender: SendRequest<RequestBody>,
    pub(super) task: JoinHandle<hyper::Result<()>>,
}

#[derive(Debug)]
pub(super) struct Pool {
    /// Each connection with the time at which its last response began. The body may still be arriving.
    connections: Mutex<Vec<(Connection, Instant)>>,
    permits: Semaphore,
}

impl Pool {
    pub(super) fn new() -> Self {
        Self {
            connections: Mutex::default(),
            permits: Semaphore::new(REQUESTS_MAX),
        }
    }

    pub(super) async fn acquire_permit(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("it is never closed")
    }

    /// Returns a connection whose last response has been read completely.
    pub(super) async fn take(&self) -> Option<Connection> {
        // Let the connections' tasks notice the responses that have just ended.
        tokio::task::yield_now().await;

        let mut connections = self.lock();
        connections.retain(|(connection, since)| {
            !connection.sender.is_closed() && since.elapsed() < IDLE_MAX
        });
        let idle = connections
            .iter()
            .rposition(|(connection, _)| connection.sender.is_ready())?;
        Some(connections.remove(idle).0)
    }

    pub(super) fn put(&self, connection: Connection) {
        self.lock().push((connection, Instant::now()));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

//! Keeps connections over ssh for further requests, as each new one starts a shell and costs several round trips.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;

use super::RequestBody;

/// Upper bound on the requests that wait for the start of their answer; others wait for their turn. By default, sshd
/// allows ten sessions in one login.
const REQUESTS_MAX: usize = 6;
/// Time after which a connection is no longer used. The daemon closes it after 120 s, and no request is sent twice.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// An HTTP connection to the daemon.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) sender: SendRequest<RequestBody>,
    pub(super) task: JoinHandle<hyper::Result<()>>,
}

#[derive(Debug)]
pub(super) struct Pool {
    /// Each with the time at which its last answer began. That may still be arriving.
    connections: Mutex<Vec<(Connection, Instant)>>,
    turns: Semaphore,
}

impl Pool {
    pub(super) fn new() -> Self {
        Self {
            connections: Mutex::default(),
            turns: Semaphore::new(REQUESTS_MAX),
        }
    }

    pub(super) async fn wait_for_turn(&self) -> SemaphorePermit<'_> {
        self.turns.acquire().await.expect("it is never closed")
    }

    /// Returns a connection whose last answer was read to its end.
    pub(super) async fn take(&self) -> Option<Connection> {
        // The connections' tasks have yet to notice what has just ended.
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

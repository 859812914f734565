//! Connects the proxy to tasks, with sockets that it gets from the daemon: directly, or through a tunnel in a trunk.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use async_trait::async_trait;
use parking_lot::Mutex;
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{Connector, Endpoint, Share, Stream, guarded};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::Pending;
use super::messages::Report;
use crate::ingress::trunk::{Channel, Trunk};
use crate::ingress::tunnel::{self, Refusal, TunnelError};

/// A trunk, and a token that is cancelled when its link is replaced. Locked while the next trunk is being opened.
type TrunkSlot = Arc<tokio::sync::Mutex<Option<(Trunk, CancellationToken)>>>;
/// The daemon's response to a request for a connection.
type Granted = Result<OwnedFd, Refusal>;

/// The child's end of the requests for connections.
pub(super) struct Daemon {
    reports: mpsc::Sender<Report>,
    requests: Mutex<Pending<Granted>>,
    retirements: Mutex<BTreeMap<u64, CancellationToken>>,
}

/// A connection that the daemon is opening, or counts as open, until this is dropped.
struct Ticket {
    daemon: Arc<Daemon>,
    id: u64,
    retired: CancellationToken,
}

impl Daemon {
    pub(super) fn new(reports: mpsc::Sender<Report>) -> Self {
        Self {
            reports,
            requests: Pending::new(),
            retirements: Mutex::default(),
        }
    }

    pub(super) fn report(&self, report: Report) {
        // Dropping a message would leak its connection in the daemon, whereas a new child starts afresh.
        if let Err(mpsc::error::TrySendError::Full(_)) = self.reports.try_send(report) {
            tracing::error!(
                "the daemon has stopped reading the messages of the HTTP proxy; exiting"
            );
            std::process::exit(1);
        }
    }

    pub(super) fn on_connected(&self, id: u64, granted: Granted) {
        self.requests.lock().complete(id, granted);
    }

    pub(super) fn on_retired(&self, id: u64) {
        if let Some(retired) = self.retirements.lock().get(&id) {
            retired.cancel();
        }
    }

    async fn connect(self: &Arc<Self>, endpoint: Endpoint) -> io::Result<(OwnedFd, Ticket)> {
        let (id, granted) = self.requests.lock().add();
        let ticket = Ticket {
            daemon: self.clone(),
            id,
            retired: CancellationToken::new(),
        };
        self.retirements.lock().insert(id, ticket.retired.clone());
        self.report(Report::Connect { id, endpoint });

        let socket = granted.await.map_err(io::Error::other)?.map_err(refused)?;
        Ok((socket, ticket))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.daemon.requests.lock().waiting.remove(&self.id);
        self.daemon.retirements.lock().remove(&self.id);
        self.daemon.report(Report::Closed { id: self.id });
    }
}

/// Connects to a task. The task's node counts the connection, so that it can drain it before the task stops.
pub(super) struct TaskConnector {
    daemon: Arc<Daemon>,
    here: NodeId,
    /// Each thread has its own trunks, so that it can pass the frames of many requests to the link in one batch.
    trunks: Mutex<HashMap<(ThreadId, NodeId), TrunkSlot>>,
}

#[async_trait]
impl Connector for TaskConnector {
    async fn connect(
        &self,
        endpoint: Endpoint,
        buffers: &Arc<Share>,
    ) -> io::Result<Box<dyn Stream>> {
        let node = NodeId(endpoint.node);
        if node == self.here {
            let (socket, ticket) = self.daemon.connect(endpoint).await?;
            return Ok(guarded(TcpStream::from_std(socket.into())?, ticket));
        }

        let mut slot = self.slot(node).lock_owned().await;
        if let Some((trunk, retired)) = &*slot
            && !retired.is_cancelled()
            && let Some(channel) = trunk.open(buffers)
        {
            drop(slot);
            return open_tunnel(channel, endpoint).await;
        }

        let (socket, ticket) = self.daemon.connect(endpoint).await.map_err(unreachable)?;
        let retired = ticket.retired.clone();
        let stream = guarded(UnixStream::from_std(socket.into())?, ticket);

        let (trunk, channel) = Trunk::start(stream, buffers);
        *slot = Some((trunk, retired));
        drop(slot);
        open_tunnel(channel, endpoint).await
    }
}

async fn open_tunnel(mut channel: Channel, endpoint: Endpoint) -> io::Result<Box<dyn Stream>> {
    match tunnel::request(
        &mut channel,
        TaskId(endpoint.task),
        endpoint.address.port(),
        None,
    )
    .await
    {
        Ok(()) => Ok(Box::new(channel)),
        Err(TunnelError::Refused(refusal)) => Err(refused(refusal)),
        Err(error) => Err(io::Error::new(io::ErrorKind::HostUnreachable, error)),
    }
}

/// Classifies a failure to get a stream to another node. Only a limit of this node says nothing about that one.
fn unreachable(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::QuotaExceeded {
        return error;
    }
    io::Error::new(io::ErrorKind::HostUnreachable, error)
}

fn refused(refusal: Refusal) -> io::Error {
    match refusal {
        Refusal::Busy => io::ErrorKind::QuotaExceeded.into(),
        Refusal::NoSuchTask | Refusal::Refused | Refusal::TimedOut => io::Error::other(refusal),
    }
}

impl TaskConnector {
    pub(super) fn new(daemon: Arc<Daemon>, here: NodeId) -> Self {
        Self {
            daemon,
            here,
            trunks: Mutex::default(),
        }
    }

    /// Returns this thread's slot for the trunk to a node. Before it adds a slot, it removes those of ended trunks.
    fn slot(&self, node: NodeId) -> TrunkSlot {
        let key = (thread::current().id(), node);
        let mut trunks = self.trunks.lock();
        if !trunks.contains_key(&key) {
            trunks.retain(|_, slot| match slot.try_lock() {
                Ok(slot) => slot.as_ref().is_some_and(|(trunk, _)| !trunk.has_ended()),
                // Another request is opening a tunnel or a trunk in this slot.
                Err(_) => true,
            });
        }
        trunks.entry(key).or_default().clone()
    }
}

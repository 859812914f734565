//! Opens connections for the proxy's process, but only to the tasks behind routes.
//!
//! The socket to a local task is handed over, so its bytes do not pass through the daemon. For another node, the daemon
//! copies a trunk to the link without parsing it, and that node checks each tunnel against its own routes.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;

use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::Endpoint;
use shoal_semaphore::{FairSemaphore, Limits, Permit};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use super::channel::violation;
use super::link::Link;
use super::messages::Order;
use crate::ingress::tunnel::{Refusal, TunnelError};
use crate::ingress::{Shared, TunnelStream, descriptors_max, relay};

/// Upper bound on a child's connections, further limited to 2/5 of the daemon's descriptors. More are refused as busy.
const CONNECTIONS_MAX: usize = 65_536;
/// Limits on the streams to other nodes, in total and per node. The latter is below a link's stream limit.
const STREAMS: Limits = Limits::new(4096, 1280);
/// The buffer for each direction of such a stream.
const BUFFER_BYTES: usize = 64 << 10;

/// The connections of one child. Dropping it releases them.
pub(super) struct Broker {
    shared: Arc<Shared>,
    link: Arc<Link>,
    connections: BTreeMap<u64, AbortOnDropHandle<()>>,
    connections_max: usize,
    streams: FairSemaphore<NodeId>,
}

/// One request for a connection.
struct Request {
    shared: Arc<Shared>,
    link: Arc<Link>,
    id: u64,
    endpoint: Endpoint,
}

impl Broker {
    pub(super) fn new(shared: Arc<Shared>, link: Arc<Link>) -> Self {
        Self {
            shared,
            link,
            connections: BTreeMap::new(),
            connections_max: CONNECTIONS_MAX.min(descriptors_max() / 5 * 2),
            streams: FairSemaphore::new(STREAMS),
        }
    }

    /// Starts to open a connection, or refuses it. Fails if its number is in use.
    pub(super) async fn connect(&mut self, id: u64, endpoint: Endpoint) -> io::Result<()> {
        if self.connections.contains_key(&id) {
            return Err(violation("it asked for one connection twice"));
        }

        let request = Request {
            shared: self.shared.clone(),
            link: self.link.clone(),
            id,
            endpoint,
        };
        let task = match self.admit(endpoint) {
            Ok(None) => tokio::spawn(request.serve(None)),
            Ok(stream) => self.shared.config.links.spawn(request.serve(stream)),
            Err(refusal) => {
                request.refuse(refusal).await;
                return Ok(());
            }
        };
        self.connections.insert(id, AbortOnDropHandle::new(task));
        Ok(())
    }

    pub(super) fn close(&mut self, id: u64) {
        self.connections.remove(&id);
    }

    /// Checks the routes and the limits. Returns the permit for a stream if the task is on another node.
    fn admit(&self, endpoint: Endpoint) -> Result<Option<Permit<NodeId>>, Refusal> {
        let node = NodeId(endpoint.node);
        let address =
            self.shared
                .routed_address(node, TaskId(endpoint.task), endpoint.address.port());

        // This is no violation: the child's table may be a moment behind.
        if address != Some(endpoint.address) {
            Err(Refusal::NoSuchTask)
        } else if self.connections.len() >= self.connections_max {
            Err(Refusal::Busy)
        } else if node == self.shared.config.node {
            Ok(None)
        } else {
            self.streams
                .try_acquire(node)
                .map(Some)
                .ok_or(Refusal::Busy)
        }
    }
}

impl Request {
    async fn serve(self, stream: Option<Permit<NodeId>>) {
        let result = if stream.is_some() {
            self.connect_remote().await
        } else {
            self.connect_local().await
        };
        match result {
            Ok(()) => {}
            Err(TunnelError::Refused(refusal)) => self.refuse(refusal).await,
            Err(error) => {
                tracing::debug!(?error, "failed to open a connection for the HTTP proxy");
                self.refuse(Refusal::Refused).await;
            }
        }
    }

    /// Counts the connection until the child has closed it, so that the task is drained before it stops.
    async fn connect_local(&self) -> Result<(), TunnelError> {
        let counted = self
            .shared
            .config
            .tracker
            .connect(TaskId(self.endpoint.task));
        let _counted = counted.ok_or(TunnelError::Refused(Refusal::NoSuchTask))?;

        let socket = relay::dial(self.endpoint.address.into()).await?;
        self.grant(socket.into_std()?.into()).await;
        pending().await
    }

    async fn connect_remote(&self) -> Result<(), TunnelError> {
        let node = NodeId(self.endpoint.node);
        let (trunk, replaced) = self.shared.tunnels.open_trunk(node).await?;

        let retire = async {
            replaced.cancelled().await;
            self.link.send(Order::Retire { id: self.id }, None).await;
            pending().await
        };
        tokio::select! {
            ended = self.relay( trunk) => ended,
            never = retire => never,
        }
    }

    /// Gives the child a socket whose bytes are copied to and from `stream`.
    async fn relay(&self, mut stream: Box<dyn TunnelStream>) -> Result<(), TunnelError> {
        let (ours, theirs) = StdUnixStream::pair()?;
        ours.set_nonblocking(true)?;
        theirs.set_nonblocking(true)?;
        let mut ours = UnixStream::from_std(ours)?;
        self.grant(theirs.into()).await;

        if let Err(error) =
            copy_bidirectional_with_sizes(&mut ours, &mut stream, BUFFER_BYTES, BUFFER_BYTES).await
        {
            tracing::debug!(%error, "a stream of the HTTP proxy failed");
        }
        Ok(())
    }

    async fn grant(&self, socket: OwnedFd) {
        self.link
            .send(
                Order::Connected {
                    id: self.id,
                    result: Ok(()),
                },
                Some(socket),
            )
            .await;
    }

    async fn refuse(&self, refusal: Refusal) {
        tracing::debug!(task = %TaskId(self.endpoint.task), %refusal, "the HTTP proxy gets no connection");
        self.link
            .send(
                Order::Connected {
                    id: self.id,
                    result: Err(refusal),
                },
                None,
            )
            .await;
    }
}

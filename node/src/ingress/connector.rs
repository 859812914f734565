//! Connects the HTTP proxy to tasks: directly, or through a tunnel in a trunk.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use async_trait::async_trait;
use parking_lot::Mutex;
use shoal_control::limits::quota::Limits;
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{Connector, Endpoint, Share, Stream, guarded};
use shoal_semaphore::FairSemaphore;
use tokio_util::sync::CancellationToken;

use super::trunk::Trunk;
use super::tunnel::{self, Refusal, TunnelError};
use super::{Shared, relay};

/// Limits on the tunnels to nodes whose version has no trunks, in total and per node. The latter is below a link's
/// stream limit.
const PLAIN_TUNNELS: Limits = Limits::new(8192, 1280);

/// A trunk, and a token that is cancelled when its link is replaced. Locked while the next trunk is being opened.
type TrunkSlot = Arc<tokio::sync::Mutex<Option<(Trunk, CancellationToken)>>>;

/// Connects to a task. The task's node counts the connection, so that it can drain it before the task stops.
pub(super) struct TaskConnector {
    shared: Arc<Shared>,
    /// Each thread has its own trunks, so that it can pass the frames of many requests to the link in one batch.
    trunks: Mutex<HashMap<(ThreadId, NodeId), TrunkSlot>>,
    plain_tunnels: FairSemaphore<NodeId>,
}

#[async_trait]
impl Connector for TaskConnector {
    async fn connect(
        &self,
        endpoint: Endpoint,
        buffers: &Arc<Share>,
    ) -> io::Result<Box<dyn Stream>> {
        let node = NodeId(endpoint.node);
        let task = TaskId(endpoint.task);
        if node == self.shared.config.node {
            let connection = self.shared.config.tracker.connect(task);
            let connection = connection.ok_or_else(|| io::Error::other(Refusal::NoSuchTask))?;
            let stream = relay::dial(endpoint.address, None).await?;
            return Ok(guarded(stream, connection));
        }

        let mut stream = self.open_tunnel(node, buffers).await?;
        match tunnel::request(&mut stream, task, endpoint.address.port()).await {
            Ok(()) => Ok(stream),
            Err(TunnelError::Refused(Refusal::Busy)) => Err(io::ErrorKind::QuotaExceeded.into()),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

impl TaskConnector {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            trunks: Mutex::default(),
            plain_tunnels: FairSemaphore::new(PLAIN_TUNNELS),
        }
    }

    async fn open_tunnel(&self, node: NodeId, buffers: &Arc<Share>) -> io::Result<Box<dyn Stream>> {
        let mut slot = self.slot(node).lock_owned().await;
        if let Some((trunk, replaced)) = &*slot
            && !replaced.is_cancelled()
            && let Some(channel) = trunk.open(buffers)
        {
            return Ok(Box::new(channel));
        }

        if let Some((stream, replaced)) = self.shared.tunnels.open_trunk(node).await? {
            let (trunk, channel) = Trunk::start(stream, buffers);
            *slot = Some((trunk, replaced));
            return Ok(Box::new(channel));
        }
        drop(slot);

        // The other node's version has no trunks, so the tunnel gets a stream of its own.
        let permit = self
            .plain_tunnels
            .try_acquire(node)
            .ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok(guarded(self.shared.tunnels.open(node).await?, permit))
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

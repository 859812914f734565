//! Handles to a member's I/O components (its shells) for use outside the event loop, and the adapters that let the
//! ingress and the overlay open streams on the transport.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use shoal_containers::driver::Driver;
use shoal_control::core::Event;
use shoal_network::overlay::{Links, Outgoing, Overlay};
use shoal_network::return_path::ReturnPath;
use shoal_protocol::{NodeId, TaskId, WallTime};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::Standby;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::keys::renewal::Renewer;
use crate::disk::Disk;
use crate::ingress::{TunnelStream, Tunnels};
use crate::transport::TransportHandle;

/// How long containers may take to stop gracefully when the node leaves its cluster.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for removing what a driver has set up.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The shells that the API uses directly.
#[derive(Clone)]
pub struct Shells {
    /// The ID of this node.
    pub node: NodeId,
    /// The driver that runs the containers.
    pub driver: Arc<dyn Driver>,
    /// This node's part of the cluster's networks.
    pub overlay: Overlay,
    /// The routing that lets tasks see the addresses of their clients.
    pub return_path: ReturnPath,
    /// The transport, for requests to other nodes.
    pub transport: TransportHandle,
    /// The store of this node.
    pub disk: Disk,
    /// The expiry time of this node's certificate.
    pub certificate: watch::Receiver<WallTime>,
    /// Sends events to `Control`.
    pub events: mpsc::Sender<Event>,
    /// Signals changes of the replicated state.
    pub changed: watch::Sender<()>,
    /// Manages the named volumes and moves them between nodes; `None` if the driver supports no volumes.
    pub moves: Option<Arc<Moves>>,
    /// Keeps standby copies of those volumes.
    pub standby: Option<Arc<Standby>>,
}

impl Shells {
    pub(super) fn new(
        node: NodeId,
        driver: Arc<dyn Driver>,
        (overlay, return_path): (Overlay, ReturnPath),
        transport: TransportHandle,
        renewer: &Renewer,
        events: mpsc::Sender<Event>,
        standby: Option<Arc<Standby>>,
    ) -> Self {
        overlay.set_links(TransportLinks(transport.clone()));

        Self {
            node,
            driver,
            overlay,
            return_path,
            transport,
            disk: renewer.disk.clone(),
            certificate: renewer.expires(),
            events,
            changed: watch::Sender::new(()),
            moves: standby.as_ref().map(|standby| standby.moves().clone()),
            standby,
        }
    }
}

/// Stops and removes all containers of a node, and then everything that its driver has set up on this machine.
/// Containers that have not exited after [`STOP_TIMEOUT`] are killed.
pub(super) async fn stop_all(driver: &Arc<dyn Driver>) {
    let found = driver.list().await.unwrap_or_else(|error| {
        tracing::error!(%error, "failed to list this node's containers; they stay in the engine");
        Vec::new()
    });

    let stops = found
        .iter()
        .map(|found| stop_and_remove(driver.as_ref(), found.task));
    if timeout(STOP_TIMEOUT, join_all(stops)).await.is_err() {
        tracing::warn!("killing containers that have not stopped within {STOP_TIMEOUT:?}");
    }

    // Closing the driver also removes the containers that are still running.
    match timeout(CLOSE_TIMEOUT, driver.close()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::error!(%error, "failed to remove the driver's setup on this machine")
        }
        Err(_) => tracing::error!(
            "failed to remove the driver's setup on this machine within {CLOSE_TIMEOUT:?}"
        ),
    }
}

async fn stop_and_remove(driver: &dyn Driver, task: TaskId) {
    if let Err(error) = driver.stop(task).await {
        tracing::warn!(%task, %error, "failed to stop a task");
    }
    if let Err(error) = driver.remove(task).await {
        tracing::warn!(%task, %error, "failed to remove a task's container");
    }
}

/// Opens links for packets of the cluster's networks over the transport.
struct TransportLinks(TransportHandle);

#[async_trait]
impl Links for TransportLinks {
    async fn open(&self, node: NodeId) -> io::Result<Outgoing> {
        let stream = self.0.open_packets(node).await?;
        Ok(Box::new(stream))
    }

    fn addresses(&self, node: NodeId) -> Vec<IpAddr> {
        // A relayed link shows the relay's address, and a private one that may belong to another host on this side.
        let Some(peer) = self.0.peer(node).filter(|peer| peer.relay.is_none()) else {
            return Vec::new();
        };

        let mut addresses = vec![
            peer.remote.ip().to_canonical(),
            peer.address.ip().to_canonical(),
        ];
        addresses.dedup();
        addresses
    }
}

/// Opens tunnels for published ports over the transport.
pub(super) struct TransportTunnels(pub(super) TransportHandle);

#[async_trait]
impl Tunnels for TransportTunnels {
    async fn open(&self, node: NodeId) -> io::Result<Box<dyn TunnelStream>> {
        let stream = self.0.open_tunnel(node).await?;
        Ok(Box::new(stream))
    }

    async fn open_trunk(
        &self,
        node: NodeId,
    ) -> io::Result<(Box<dyn TunnelStream>, CancellationToken)> {
        let (stream, replaced) = self.0.open_trunk(node).await?;
        Ok((Box::new(stream), replaced))
    }

    async fn open_datagrams(&self, node: NodeId) -> io::Result<Box<dyn TunnelStream>> {
        let stream = self.0.open_datagrams(node).await?;
        Ok(Box::new(stream))
    }
}

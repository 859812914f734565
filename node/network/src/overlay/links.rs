//! The streams to other nodes, which the daemon provides to the overlay.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use shoal_protocol::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};

/// A stream of packets from another node.
pub type Incoming = Box<dyn AsyncRead + Send + Unpin>;

/// A stream of packets to another node.
pub type Outgoing = Box<dyn AsyncWrite + Send + Unpin>;

/// Opens streams to other nodes.
#[async_trait]
pub trait Links: Send + Sync + 'static {
    /// Opens a stream to a node, which has to pass it to [`super::Overlay::receive`].
    async fn open(&self, node: NodeId) -> io::Result<Outgoing>;

    /// Returns the addresses at which a linked node may be reachable by UDP, most likely first.
    fn addresses(&self, node: NodeId) -> Vec<IpAddr>;
}

/// The [`Links`]; empty until the daemon provides them.
pub(super) type LinksCell = Arc<OnceLock<Box<dyn Links>>>;

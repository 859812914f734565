//! The settings of a WireGuard device, independent of its implementation.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use shoal_protocol::network::overlay_path::PathKey;

use crate::overlay::paths::device::FoundPeer;
use crate::overlay::router::Block;

/// Timeout of a request to the device.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads and changes a device's settings.
#[async_trait(?Send)]
pub(super) trait Configure: Send {
    async fn get(&mut self) -> io::Result<Settings>;
    async fn set(&mut self, change: Change) -> io::Result<()>;
}

#[derive(Default)]
pub(super) struct Settings {
    pub(super) private_key: Option<[u8; 32]>,
    pub(super) port: u16,
    pub(super) peers: Vec<FoundPeer>,
}

/// One change of the settings. A peer is created by the first change that refers to it.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) enum Change {
    PrivateKey([u8; 32]),
    Port(u16),
    /// Without an endpoint, the peer keeps its current one.
    Peer {
        key: PathKey,
        endpoint: Option<SocketAddr>,
        keepalive_seconds: u16,
    },
    /// Adds allowed addresses to a peer, and removes them from any other.
    Allow(PathKey, Vec<Block>),
    Remove(PathKey),
}

//! Access to containers that users run directly on a node and connect to networks of the cluster.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::stream::BoxStream;
use shoal_control::network::overlay::Attachment;
use shoal_control::network::overlay::standalone::Standalone;
use shoal_protocol::TaskId;

use super::DriverError;

/// The operations of a driver on standalone containers.
#[async_trait]
pub trait StandaloneContainers: Send + Sync + 'static {
    /// Lists the standalone containers that this node has connected to the cluster's networks.
    async fn standalone(&self) -> Result<BTreeMap<TaskId, Standalone>, DriverError>;

    /// Signals that the result of [`Self::standalone`] may have changed. The stream ends when the connection to the
    /// engine closes.
    fn changes(&self) -> BoxStream<'static, ()>;

    /// Prepares a network for a standalone container and returns the engine's name for it. A repeated call restores
    /// missing parts.
    async fn open_network(&self, attachment: &Attachment) -> Result<String, DriverError>;
}

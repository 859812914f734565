//! The configuration of the embedded driver.

use std::io;
use std::path::PathBuf;

use shoal_images::registry::RegistrySettings;
use shoal_network::overlay::Overlay;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::{ClusterId, NodeId};

use super::bundle::Bundle;
use super::cgroup;
use crate::memory;

/// The configuration of a node's embedded driver.
#[derive(Debug, Clone)]
pub struct EmbeddedConfig {
    /// Directory for images, volumes and containers.
    pub data_dir: PathBuf,
    pub node: NodeId,
    /// The node's cluster. Containers in the data directory that belong to another cluster are removed.
    pub cluster: ClusterId,
    /// Host name of the node, for messages.
    pub hostname: String,
    /// The range of the containers' addresses; the node takes one /24 of it.
    pub container_pool: Subnet,
    /// Insecure registries and mirrors.
    pub registries: RegistrySettings,
    /// The node's part of the cluster's networks.
    pub overlay: Overlay,
    /// The binary with the subcommand `supervise`: `shoald` itself. Supervisors run from a copy of it.
    pub supervisor_exe: PathBuf,
    /// Limit on the processes of a container whose service sets none; 0 means half of the machine's maximum.
    pub processes: u64,
    /// Limit on what a container writes outside of its volumes; 0 means none.
    pub write_limit_bytes: u64,
    /// Memory that no container may use; `None` for a default that depends on the machine.
    pub reserved_memory_bytes: Option<u64>,
    /// The directories with CDI files.
    pub cdi_directories: Vec<PathBuf>,
}

impl EmbeddedConfig {
    /// Returns true if a container was created by this node in its current cluster.
    pub(super) fn owns(&self, bundle: &Bundle) -> bool {
        bundle.plan.node == self.node && bundle.cluster == self.cluster
    }

    /// Returns the bytes of memory that no container may use.
    pub(super) fn memory_reserve(&self) -> io::Result<u64> {
        match self.reserved_memory_bytes {
            Some(bytes) => Ok(bytes),
            None => memory::total_bytes().map(memory::default_reserve),
        }
    }

    /// Renews the limit of all containers together, in the background. They can run without it.
    pub(super) fn limit_memory(&self) {
        let (node, reserve) = (self.node, self.memory_reserve());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = reserve.and_then(|bytes| cgroup::limit_memory(node, bytes)) {
                tracing::debug!(%error, "failed to limit the memory of all containers");
            }
        });
    }
}

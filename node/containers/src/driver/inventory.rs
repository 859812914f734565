//! The interface for listing and inspecting the containers and images of the embedded driver. Docker Engine has its own
//! API for that.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::HealthStatus;
pub use shoal_images::ImageDetails;
use shoal_images::registry::{RegistryError, Resolved};
use shoal_protocol::WallTime;
use shoal_protocol::credentials::registry_auth::RegistryAuth;

use super::DriverError;
use super::container_manager::StandaloneRecord;
use super::container_ops::ContainerOps;
use super::images::Images;
use super::volumes::Volumes;

/// Access to the containers and images of a node.
#[async_trait]
pub trait Inventory: Volumes + Images + ContainerOps {
    /// Lists the containers, ordered by task. With `sizes`, also adds up the sizes of their files, which takes longer
    /// the more files there are.
    async fn containers(&self, sizes: bool) -> Result<Vec<ContainerInfo>, DriverError>;

    /// Finds an image by reference, ID or ID prefix.
    async fn image(&self, image: &str) -> Result<ImageDetails, DriverError>;

    /// Lists the images with all details.
    async fn image_details(&self) -> Result<Vec<ImageDetails>, DriverError>;

    /// Asks a registry for the digest and platforms of a reference, with the user's credentials if there are any.
    /// Completes in bounded time.
    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Resolved, RegistryError>;
}

/// A container as the driver reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerInfo {
    /// Identifier of 64 hexadecimal digits.
    pub id: String,
    /// The plan from which it was created.
    pub plan: ContainerPlan,
    /// `None` for the container of a task.
    pub standalone: Option<StandaloneRecord>,
    pub image_id: String,
    /// Program and arguments; never empty.
    pub args: Vec<String>,
    /// Variables as `NAME=VALUE`.
    pub env: Vec<String>,
    pub dir: String,
    /// User as the plan or the image names it; empty means root.
    pub user: String,
    pub hostname: String,
    /// Its address in the node's own container network.
    pub address: Ipv4Addr,
    /// The gateway of that network.
    pub gateway: Ipv4Addr,
    /// Prefix length of that network, in bits.
    pub prefix: u8,
    /// Directories on the node that hold its volumes, by mount target.
    pub volumes: BTreeMap<String, PathBuf>,
    pub created: WallTime,
    pub state: ContainerState,
    /// True if it is running, but a user has paused its processes.
    pub is_paused: bool,
    /// Results of its health checks; `None` if it has none.
    pub health: Option<ContainerHealth>,
    /// Ports that its image declares, such as `80/tcp`.
    pub exposed: Vec<String>,
    /// Disk usage; `None` if it was not requested.
    pub sizes: Option<ContainerSizes>,
}

/// The results of a container's health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerHealth {
    pub status: HealthStatus,
    /// Current number of consecutive failures.
    pub failures: u64,
    pub totals: CheckTotals,
    /// The most recent checks, newest last.
    pub checks: Vec<CheckInfo>,
}

/// Counts of the health checks since a container started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckTotals {
    pub all: u64,
    pub failed: u64,
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckInfo {
    pub began: WallTime,
    pub ended: WallTime,
    /// Exit code; -1 if there is none because the check could not be run or was killed.
    pub code: i32,
    pub output: String,
}

/// The disk usage of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerSizes {
    /// Bytes that the container has written, without its volumes.
    pub written_bytes: u64,
    /// Bytes of its image's layers.
    pub image_bytes: u64,
}

/// The state of a container, with the data that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerState {
    /// Created, but not started yet.
    Created,
    Running {
        /// Process ID of its first process, as the node sees it.
        pid: u32,
        started: WallTime,
    },
    Exited {
        /// Exit code; 128 + signal if a signal killed it.
        code: i32,
        /// A message for users; empty if the exit code says enough.
        error: String,
        /// Start time; `None` if it was never started.
        started: Option<WallTime>,
        ended: WallTime,
    },
}

impl ContainerState {
    /// The error that a supervisor records after an OOM kill. It must never be reworded: supervisors of released
    /// versions outlive an upgrade, and their records contain only this text.
    pub(crate) const OUT_OF_MEMORY: &'static str = "out of memory";

    /// Returns true if a container of the embedded driver exited after it ran out of memory.
    pub fn is_oom_killed(&self) -> bool {
        matches!(self, Self::Exited { error, .. } if error == Self::OUT_OF_MEMORY)
    }
}

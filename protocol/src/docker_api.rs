//! Response bodies of Docker's API: one type for each object, written by the daemon and read by clients.
//!
//! The parts that users write are in [`crate::spec`] and [`crate::object`]. Timestamps are strings in RFC 3339
//! format. Source: Docker Engine API v1.50, field by field as Docker Engine 20.10 returns them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

mod disk;
mod error;
pub mod frame;
mod host_paths;
mod links;
mod network;
mod node;
mod node_loss;
mod object;
mod plan;
mod reachability;
mod release;
mod service;
mod service_state;
mod stats;
mod status_text;
mod swarm;
mod task;
mod upgrade;
mod usage;
mod volume;

pub use disk::{DiskSpace, NodeDisk};
pub use error::{KnownError, NotFound};
pub use host_paths::{NodePaths, PathStatus};
pub use links::{LinkPath, NodeLinks, PeerLink};
pub use network::{Network, NetworkContainer, NetworkPeer, NetworkService, NetworkTask};
pub use node::{
    Description, EngineDescription, ManagerStatus, Node, NodeState, NodeStatus, Plugin,
    Reachability,
};
pub use node_loss::{LossOutcome, LossReason, NodeLoss, ServiceLoss};
pub use object::{File, FileBody};
pub use plan::{
    CopySource, DataCopy, NodeChoice, NodeRequest, PlanRequest, PlanReview, PlannedService,
    Refusal, StorageChange,
};
pub use reachability::{NodeReachability, TaskReachability};
pub use release::{ReleaseStatus, StackReleases};
pub use service::{
    Endpoint, JobStatus, PlannedMove, RebalanceStatus, Restarts, ScheduleStatus, Service,
    ServiceStatus, UpdateStatus, VirtualIp,
};
pub use service_state::{Blocker, ServiceState, ServiceStates, TaskSummary};
pub use stats::{
    BlockIo, BlockIoStats, ContainerStats, CpuStats, CpuUsage, InterfaceStats, MemoryStats,
    PidsStats, Throttling,
};
pub use status_text::{CompletedRollback, TaskBlocker, Unhealthy, UpdateMessage};
pub use swarm::{Info, JoinTokens, LocalNodeState, Peer, Swarm, SwarmInfo, TlsInfo};
pub use task::{
    ContainerStatus, Driver, PortStatus, Task, TaskNetwork, TaskNetworkAttachment, TaskNetworkSpec,
    TaskStatus,
};
pub use upgrade::{NodeVersion, Upgrade};
pub use usage::{NodeUsage, TaskUsage};
pub use volume::{
    KnownVolume, MoveProgress, MoveStage, NodeVolume, NodeVolumes, PauseEstimate, Promotion,
    StandbyStatus, age_text,
};

/// A header of `exec` and `attach`. In a request it asks for an empty frame after the last output, and in the response
/// it promises one. Without that frame, a client cannot tell truncated output from complete output.
pub const MARK_END: &str = "x-shoal-mark-end";

/// The header of a listing from a node that cannot reach a majority of the voters, so that its state may be stale.
pub const NO_QUORUM: &str = "x-shoal-no-quorum";

/// The version of an object, which an update must pass in `?version=`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Version {
    /// Number that grows with every write in the cluster.
    pub index: u64,
}

/// The response to the creation of a service, secret or config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Created {
    /// Identifier of the new object.
    #[serde(rename = "ID")]
    pub id: String,
    /// Warnings for the user; empty if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response to the creation of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkCreated {
    /// Identifier of the new network.
    pub id: String,
    /// Warning for the user; empty if there is none.
    pub warning: String,
}

/// The response to the update of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Updated {
    /// Warnings for the user; `None` if there are none.
    pub warnings: Option<Vec<String>>,
}

/// An image in a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Image {
    /// Digest that identifies the image.
    pub id: String,
    /// Names with tags, such as `busybox:1`.
    pub repo_tags: Vec<String>,
    /// Names in registries with their digests; `None` if the image was loaded from a file.
    pub repo_digests: Option<Vec<String>>,
    /// Time of creation in seconds since 1970; negative for an image without a date.
    pub created: i64,
    /// Size in bytes.
    pub size: u64,
    /// Same as `size`; older clients read this field.
    pub virtual_size: u64,
    /// Bytes shared with other images; -1 if they were not counted.
    pub shared_size: i64,
    /// Number of containers that use the image; -1 if they were not counted.
    pub containers: i64,
    /// Digest of the image that this one was built on.
    pub parent_id: String,
    /// Labels of the image.
    pub labels: Option<BTreeMap<String, String>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::ZeroValues;

    #[test]
    fn every_object_deserializes_from_empty_json() {
        // `Zeros::of_type` panics on a type that cannot be read from nothing.
        let all = [
            ZeroValues::of_type::<Node>(),
            ZeroValues::of_type::<Service>(),
            ZeroValues::of_type::<Task>(),
            ZeroValues::of_type::<Swarm>(),
            ZeroValues::of_type::<Network>(),
            ZeroValues::of_type::<File>(),
            ZeroValues::of_type::<Info>(),
        ];
        assert!(all.iter().all(|zeros| zeros.names().count() > 5));
    }
}

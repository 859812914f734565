//! What a node reports about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::credentials::token::RoleGrant;
use crate::id::{NodeId, TaskId};
use crate::network::overlay_path::Obstacles;
use crate::network::subnet::Subnet;
use crate::peer::lease::SetVersion;
use crate::spec::GenericResources;
use crate::spec::image_volumes::keeper;
use crate::time::WallTime;
use crate::volume::{REPORTS_MAX, VolumeChecks, VolumeReports};

/// A node's report about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Host name of the node.
    pub hostname: String,
    /// Address at which other nodes reach this one; `None` if it is not known.
    pub address: Option<SocketAddr>,
    /// The only address on which published ports are open; `None` means all.
    pub publish_address: Option<IpAddr>,
    /// Operating system, such as `linux`.
    pub os: String,
    /// Architecture, such as `x86_64`.
    pub architecture: String,
    /// CPU of the node in billionths of a core.
    pub nano_cpus: u64,
    /// Memory of the node in bytes.
    pub memory_bytes: u64,
    /// Engine labels, which the daemon was started with.
    pub engine_labels: BTreeMap<String, String>,
    /// Driver that runs the containers, such as `docker 20.10.24` or `embedded`.
    pub engine: String,
    /// Version of the daemon.
    pub version: String,
    /// Published ports that the node could not open, with the reason.
    pub port_errors: BTreeMap<u16, String>,
    /// Version of the voter set under which the node is ready to vote; 0 if it is not a voter or not ready yet.
    pub votes: SetVersion,
    /// True if the node announced a restart; its tasks are kept for 30 s.
    pub restarting: bool,
    /// The role that the node's certificate grants.
    pub granted: RoleGrant,
    /// Generic resources that the node offers.
    pub generic: GenericResources,
    /// Named volumes of the node, up to [`VOLUME_LIST_BYTES`], as tasks are placed where their volumes are. The value
    /// is the node that a volume is being moved to, this node itself while the volume is copied for a backup, and
    /// `None` if nothing waits for its tasks to exit.
    pub volumes: BTreeMap<String, Option<NodeId>>,
    /// The ranges of addresses that the machine's interfaces and routes use, at most [`RANGES_MAX`]: a network with the
    /// same addresses would hide other machines from containers.
    pub ranges: Vec<Subnet>,
    /// Start of the current uninterrupted quorum, by the clock of the manager that noticed it first, so all managers of
    /// the quorum report the same time. 0 on workers, and on managers without a quorum.
    pub quorum_since: WallTime,
    /// The newer lineages that were started without this quorum, at most [`STRAYS_MAX`].
    pub strays: BTreeSet<u64>,
    /// The identities of the node's volumes, and its standby copies.
    pub standby: VolumeReports,
    /// What keeps the node's packets from faster paths.
    pub path_obstacles: Obstacles,
    /// What the node knows about the failover of volumes.
    pub volume_checks: VolumeChecks,
    /// The tasks from which this ingress node repeatedly gets no response, each with the cause, at most
    /// [`FAILING_TASKS_MAX`].
    pub failing_tasks: BTreeMap<TaskId, String>,
    /// The volumes whose standby copies do not fit on this node's disk.
    pub oversized_copies: BTreeSet<String>,
    /// The reason why the node is unfit. `None` if it is fit.
    pub unfitness: Option<Unfitness>,
    /// This ingress node's verdicts on the new tasks of guarded updates, at most [`VERDICTS_MAX`].
    pub verdicts: BTreeMap<TaskId, Verdict>,
    /// Those of `volumes` that are kept for an image and hold a file.
    pub nonempty_image_volumes: BTreeSet<String>,
    /// The part of `memory_bytes` that is kept for the system.
    pub reserved_memory_bytes: u64,
    /// True if a service manager restarts the daemon after a crash.
    pub is_supervised: bool,
    /// The names of the node's CDI devices.
    pub devices: BTreeSet<String>,
    /// Those of `volumes` that hold nothing but the files that a client has sent, as it has sent them. Empty below
    /// [`crate::Level::UNWRITTEN_VOLUMES`].
    pub unwritten_volumes: BTreeSet<String>,
}

/// An ingress node's verdict on a new task. Of two that differ, the greater wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Verdict {
    /// The task has not given a healthy response yet, for this reason.
    Waiting(String),
    /// It responds no worse than the old version.
    Passed,
    /// It keeps responding worse than the old version; the string describes how.
    Failed(String),
}

/// A condition that keeps a live node from running tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfitness {
    /// The kind of condition.
    pub kind: UnfitnessKind,
    /// True if it affects the disk with the node's volumes.
    pub affects_volumes: bool,
    /// True if the disk with the node's store hangs or fails, so that the node cannot vote.
    pub blocks_store: bool,
    /// Time of the first check that found it, by the node's clock.
    pub since: WallTime,
    /// The cause, for operators.
    pub detail: String,
}

/// The kinds of [`Unfitness`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnfitnessKind {
    /// A disk hangs, or fails all writes.
    DiskFailed,
    /// A disk has no free space.
    DiskFull,
    /// The container runtime does not respond, or cannot start any container.
    Runtime,
    /// The machine is shutting down.
    ShuttingDown,
}

impl UnfitnessKind {
    /// Returns false if the condition is planned.
    pub fn is_fault(self) -> bool {
        self != Self::ShuttingDown
    }
}

/// Upper bound on the failing tasks that an ingress node reports. Further ones are left out.
pub const FAILING_TASKS_MAX: usize = 32;

/// Upper bound on the verdicts that an ingress node reports. Those on the oldest tasks that have passed are left out.
pub const VERDICTS_MAX: usize = 256;

/// Upper bound on the lineages that a node reports as stray. The oldest are left out, since the cluster soon starts a
/// lineage that is newer than all of them.
pub const STRAYS_MAX: usize = 8;

/// Upper bound on the ranges of addresses that a node reports. Beyond it, narrow ones are widened.
pub const RANGES_MAX: usize = 64;

/// The size from which a node adds no volume to its status. That is several thousand with ordinary names, and 512 with
/// the longest.
pub const VOLUME_LIST_BYTES: usize = 512 * (255 + VOLUME_ENTRY_BYTES);

/// The bytes of a volume in a status beyond those of its name.
const VOLUME_ENTRY_BYTES: usize = 4;

/// Returns the size of a list of volumes. From [`VOLUME_LIST_BYTES`] on, its node may have further ones.
pub fn volume_list_bytes<'a>(names: impl IntoIterator<Item = &'a String>) -> usize {
    names
        .into_iter()
        .map(|name| name.len() + VOLUME_ENTRY_BYTES)
        .sum()
}

/// Start of [`NodeStatus::engine`] on nodes where shoal itself runs the containers.
pub(crate) const EMBEDDED: &str = "embedded";

impl NodeStatus {
    /// Returns true if the node runs its containers with Docker's engine, which supports more than the embedded driver.
    pub fn has_engine(&self) -> bool {
        !self.engine.starts_with(EMBEDDED)
    }

    /// Returns true if the node reports on a volume, or has room for another report.
    pub fn can_report(&self, volume: &str) -> bool {
        self.standby.len() < REPORTS_MAX || self.standby.contains_key(volume)
    }

    /// Returns true if a volume of this node is known to hold nothing that a task has written.
    pub fn is_unwritten(&self, volume: &str) -> bool {
        let is_empty = keeper(volume).is_some() && !self.nonempty_image_volumes.contains(volume);
        is_empty || self.unwritten_volumes.contains(volume)
    }

    /// Returns the memory that tasks may reserve and use together.
    pub fn allocatable_memory_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.reserved_memory_bytes)
    }
}

//! What a node says about the tasks that it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::id::{ObjectId, ServiceId};
use crate::record::SlotName;
use crate::task::TaskState;
use crate::time::WallTime;

/// A node's report about a task that it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    /// Identifier of the task's service.
    pub service: ServiceId,
    /// Slot of the task.
    pub slot: SlotName,
    /// State of the task.
    pub state: TaskState,
    /// Time when the task entered this state.
    pub since: WallTime,
    /// Human-readable description of the state.
    pub message: String,
    /// Description of a failure; empty if there was none.
    pub error: String,
    /// Identifier of the container; empty until there is one.
    pub container_id: String,
    /// Process ID of the container's first process on the node; 0 if none runs.
    pub pid: u32,
    /// Exit code of the container; `None` until it has exited.
    pub exit_code: Option<i32>,
    /// Address of the container on its node, which the node's own ingress uses.
    pub address: Option<IpAddr>,
    /// Addresses of the task in the cluster's networks.
    pub networks: BTreeMap<ObjectId, Ipv4Addr>,
    /// True if the task writes to a directory of its node that outlives it. On another node it would start without its
    /// data.
    pub keeps_data: bool,
    /// The writable volumes of the container that its spec does not name, by their path in the container. The value is
    /// the name of a volume that is kept for the image, or empty for one that is removed with the task. `None` until
    /// the container has run.
    pub unnamed_volumes: Option<UnnamedVolumes>,
    /// `None` until the task runs, and for a service outside a stack.
    pub startup: Option<Startup>,
    /// True if a starting daemon has found the container dead, as after a reboot.
    pub is_interrupted: bool,
}

impl TaskReport {}

/// How a task has started, which is what is expected of its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Startup {
    /// The TCP ports on which other containers can reach it.
    pub ports: BTreeSet<u16>,
    /// Time from the start of its container until it ran and listened.
    pub seconds: u32,
}

/// See [`TaskReport::unnamed_volumes`].
pub type UnnamedVolumes = BTreeMap<String, String>;

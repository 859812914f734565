//! Runs the tasks of one node: turns what the cluster wants and what the driver reports into driver calls and status.
//!
//! [`Agent`] manages all tasks of a node. [`lifecycle`] is the state machine of a single task, [`admission`] decides
//! whether the node has capacity for it, [`writers`] whether it may write to its data yet, [`plan`] resolves what the
//! driver needs, and [`health`] evaluates health checks. Which task runs on which node is decided elsewhere and
//! arrives as [`Assignment`].
//!
//! A node prepares a task only once it has the version of the service that the task was created for, since names and
//! volumes may depend on it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::templates::TaskContext;
use shoal_protocol::spec::{
    ContainerSpec, Limits, LogDriver, NodeNetwork, PortConfig, PublishedPort,
};
use shoal_protocol::value::UnnamedVolumes;
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId, TaskId, WallTime};

pub use agent::{Agent, AgentAction};
pub use assignment::{Assignment, NodeIdentity, ServiceAnnotations};
use health::HealthStatus;

use crate::network::overlay::Attachment;

pub mod admission;
mod agent;
mod assignment;
pub mod health;
pub mod lifecycle;
pub mod plan;
pub mod readiness;
pub mod startup;
pub mod writers;

/// Everything a driver needs to run one task, with spec, identity and environment resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerPlan {
    /// ID of the task.
    pub task: TaskId,
    /// ID of its service.
    pub service: ServiceId,
    /// Name of its service.
    pub service_name: String,
    /// Slot that the task belongs to.
    pub slot: SlotName,
    /// Node that runs the task.
    pub node: NodeId,
    /// Name of the container: `<service>.<slot>.<task>`.
    pub name: String,
    /// Container spec of the service, with templates filled in and mount paths cleaned. The environment also has the
    /// `SHOAL_…` variables, and the labels also identify cluster, node, service and task.
    pub spec: ContainerSpec,
    /// Time between the stop signal and SIGKILL.
    pub stop_grace: Duration,
    /// Secrets and configs that the container sees as files. The caller of the driver fetches them and adds them to the
    /// mounts.
    #[serde(default)]
    pub files: Vec<PlannedFile>,
    /// The engine's own network that the container is attached to.
    #[serde(default)]
    pub network: NodeNetwork,
    /// Log driver for the container's output; `None` means the driver's default.
    #[serde(default)]
    pub log_driver: Option<LogDriver>,
    /// Upper bounds on CPU, memory and processes.
    pub limits: Limits,
    /// Ports to publish on this node alone (`mode=host`).
    pub host_ports: Vec<PortConfig>,
    /// Values for the placeholders of templates in secrets and configs.
    #[serde(default)]
    pub context: TaskContext,
    /// Attachments of the container to networks of the cluster.
    #[serde(default)]
    pub attachments: Vec<Attachment>,
    /// True if the container is not connected to its node at all: its networks are internal, and it publishes no port.
    #[serde(default)]
    pub is_isolated: bool,
    /// The host name that the container gets if it keeps data, which only its image may tell. `None` if it must not get
    /// one.
    #[serde(default)]
    pub stable_hostname: Option<String>,
    /// The CDI names of the devices that the container gets for the requests of its spec.
    #[serde(default)]
    pub cdi_devices: Vec<String>,
}

impl ContainerPlan {
    /// Returns true if the container has no way out of its networks. It may still have published ports.
    pub fn has_only_internal_networks(&self) -> bool {
        let mut attachments = self.attachments.iter();
        !self.attachments.is_empty() && attachments.all(|attachment| attachment.is_internal)
    }

    /// Gives the container its stable host name if it keeps data. Its mounts have to include those for its image.
    pub fn choose_hostname(&mut self) {
        let keeps_data = self.spec.mounts.iter().any(|mount| mount.data().is_some());
        if keeps_data && let Some(name) = &self.stable_hostname {
            self.spec.hostname.clone_from(name);
        }
    }
}

/// A secret or config that a container sees as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedFile {
    /// Kind of the object: secret or config.
    pub kind: Kind,
    /// ID of the secret or config.
    pub id: ObjectId,
    /// Name of the secret or config, for messages.
    pub name: String,
    /// Path in the container, as the user wrote it.
    #[serde(default)]
    pub target: String,
    /// Path in the container, absolute and cleaned.
    pub path: String,
    /// User ID of the file's owner.
    pub uid: u32,
    /// Group ID of the file.
    pub gid: u32,
    /// Permission bits of the file.
    pub mode: u32,
}

/// The connection draining before a container gets its stop signal. Both times are zero unless other tasks of the
/// service serve meanwhile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PreStop {
    /// Minimum time for which the container keeps running, so that other nodes learn not to open new connections to it.
    pub delay: Duration,
    /// Maximum time to wait for the container's open connections to close.
    pub drain: Duration,
    /// A process of the container if it is in an overlay network, where it has connections that this node does not
    /// forward.
    pub pid: Option<u32>,
}

/// A call from the agent to a driver. Calls for one task are made one after another, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriverCall {
    /// Pulls the image and checks that the container can start, while its predecessor still runs. Also creates the
    /// container, unless it has named volumes: those are still in use, or being moved here.
    Check {
        /// Plan of the container that is to replace a running one.
        plan: Box<ContainerPlan>,
        /// Its host-mode ports that no other task of the node uses.
        new_ports: Vec<PublishedPort>,
    },
    /// Gets the image and creates the container.
    Prepare(Box<ContainerPlan>),
    /// Starts a prepared container.
    Start(TaskId),
    /// Stops a container: refuses new connections to it, sends its stop signal, and kills it after the grace period.
    /// Idempotent.
    Stop {
        /// ID of the task to stop.
        task: TaskId,
        /// Grace period of the container's plan, or an estimate of it. The timeout of the call is derived from it.
        grace: Duration,
        /// Steps before the stop signal is sent.
        pre_stop: PreStop,
    },
    /// Removes a container and everything that belongs to it. Idempotent.
    Remove(TaskId),
    /// Cancels the pull that the task's outstanding call waits for, because the task is no longer wanted. That call is
    /// then completed; this one gets no response of its own.
    CancelPull(TaskId),
    /// Tries for about a second to connect to a running container. It neither waits for other calls nor delays them.
    ProbePort {
        /// Address of the container, with the port.
        address: SocketAddr,
        /// A process of the container, by which its listening sockets are found.
        pid: u32,
    },
    /// Lists the listening TCP sockets of a running container. It neither waits for other calls nor delays them.
    ScanPorts {
        /// A process of the container.
        pid: u32,
    },
}

/// A running container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    /// ID that the driver gave the container: 64 hexadecimal digits.
    pub container_id: String,
    /// Process ID of the container's first process, as seen by the node.
    pub pid: u32,
    /// Address at which the container's own node reaches it.
    pub address: Option<IpAddr>,
    /// Time at which the container's process started.
    pub started: WallTime,
    /// Result of the health check; `None` if the container has none.
    pub health: Option<HealthStatus>,
    /// True if the container writes to a directory of the machine that outlives it: a volume, or a path that the user
    /// chose.
    pub keeps_data: bool,
    /// See [`shoal_protocol::value::TaskReport::unnamed_volumes`].
    pub unnamed_volumes: Option<UnnamedVolumes>,
}

/// A report of a driver about one task. Every call but [`DriverCall::CancelPull`] gets exactly one report in response.
/// [`DriverReport::Pulling`], [`DriverReport::Exited`] and [`DriverReport::Health`] are unsolicited and may arrive at
/// any time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DriverReport {
    /// The image is present, and the container passed its checks.
    Checked,
    /// The image and the container are ready.
    Prepared {
        /// ID that the driver gave the container.
        container_id: String,
    },
    /// The image is being pulled. The call is still outstanding.
    Pulling {
        /// Bytes that have arrived.
        received: u64,
        /// Bytes of the layers that the node lacks, as far as they are known.
        total: u64,
    },
    /// The container could not be prepared yet, because something it needs is not available. The call has to be
    /// repeated.
    RetryLater {
        /// Reason to show to users.
        reason: String,
    },
    /// The call failed because this node cannot run the task (missing image, port in use). Another node may be able to.
    Rejected {
        /// Error to show to users.
        error: String,
    },
    /// The call failed. While preparing or starting, the cause is the task itself or the engine.
    Failed {
        /// Error to show to users.
        error: String,
    },
    /// The container runs.
    Started(Running),
    /// The container exited, by itself or because it was stopped.
    Exited {
        /// Exit code; 128 + signal number if the process was killed.
        code: i32,
        /// Error to show to users; empty if the exit code explains everything.
        error: String,
    },
    /// The container no longer runs, but its engine cannot tell yet how it exited.
    Lost,
    /// The result of the container's health check changed.
    Health {
        /// New result of the health check.
        status: HealthStatus,
        /// Output of the last check, to show to users; may be empty.
        output: String,
    },
    /// The result of [`DriverCall::ProbePort`].
    PortProbed(readiness::PortState),
    /// The result of [`DriverCall::ScanPorts`]; `None` if the sockets cannot be read.
    PortsScanned(Option<Vec<SocketAddr>>),
    /// A call to stop the container has finished, and it no longer runs. If the driver saw how it exited, it reported
    /// that before.
    Stopped,
    /// The container was removed completely.
    Removed,
}

/// A container of this node that the driver found when the daemon started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundContainer {
    /// Task for which the container was created.
    pub task: TaskId,
    /// Service of the task.
    pub service: ServiceId,
    /// Slot of the task.
    pub slot: SlotName,
    /// State in which the container was found.
    pub state: FoundState,
    /// Addresses of the container in the cluster's networks.
    pub networks: BTreeMap<ObjectId, Ipv4Addr>,
}

/// The state of a found container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundState {
    /// Created, but never started.
    Created,
    /// The container is still running.
    Running(Running),
    /// Exited while no daemon was running.
    Exited {
        /// Exit code of the container.
        code: i32,
        /// The reason, if the driver knows more than the code says.
        error: String,
    },
}

impl FoundState {
    /// Returns the state of a container of which only the exit code is known.
    pub fn exited(code: i32) -> Self {
        Self::Exited {
            code,
            error: String::new(),
        }
    }
}

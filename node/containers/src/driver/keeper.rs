//! Standalone containers and the networks of one node, where the driver has no engine: what `docker run` and Compose
//! ask for. An engine has an API of its own for that.
//!
//! A standalone container has an identifier like a task's, by which the driver's other calls find it. No manager knows
//! it, so its node starts it again if its policy says so.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_control::overlay::Attachment;
use shoal_protocol::object::network::{Block, NetworkRequest};
use shoal_protocol::spec::{ContainerSpec, Limits, LogDriver, NodeNetwork, PublishedPort, Transport};
use shoal_protocol::subnet::Subnet;
use shoal_protocol::{ObjectId, TaskId, WallTime};

use super::by_hand::{Attached, Wish};
use super::{DriverError, Exit};

/// A standalone container as a user asks for it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NewContainer {
    /// Identifier of 64 hexadecimal digits.
    pub id: String,
    pub name: String,
    pub spec: ContainerSpec,
    /// `Bridge` for all containers that have a network namespace with interfaces.
    pub network: NodeNetwork,
    pub stop_grace: Duration,
    pub log_driver: Option<LogDriver>,
    pub limits: Limits,
    pub settings: OwnSettings,
    /// Its networks; the first one has its default route.
    pub endpoints: Vec<(Attachment, Endpoint)>,
}

/// The settings that only standalone containers have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnSettings {
    pub restart: Restart,
    /// True if it is removed when it has ended.
    pub removes_itself: bool,
    /// True if it has the machine's devices, and may change the kernel's settings.
    pub is_privileged: bool,
    /// True if it is in the predefined network `bridge`.
    pub has_bridge: bool,
    pub ports: Vec<WishedPort>,
    /// `Config` and `HostConfig` of its request, which clients read back.
    pub shown: Value,
    /// Options of `--tmpfs` that a mount has no field for, such as `exec` and `uid=7`, by target.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tmpfs_options: BTreeMap<String, Vec<String>>,
}

/// When a container that has ended starts again. Source: Docker Engine API v1.50, `RestartPolicy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restart {
    #[default]
    Never,
    /// Also when the daemon starts after a user has stopped the container.
    Always,
    UnlessStopped,
    /// So many times; 0 means without a limit.
    OnFailure(u64),
}

/// A port of a container that its node is to open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WishedPort {
    pub transport: Transport,
    /// The port in the container.
    pub target: u16,
    /// The node's address; `None` means all.
    pub address: Option<IpAddr>,
    /// The numbers on the node, of which it gets the first free one; 0 means any.
    pub numbers: RangeInclusive<u16>,
}

/// A container's membership in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// True for a network of this node, in which the container has an address only while it runs.
    pub is_local: bool,
    /// The address that the user chose.
    pub chosen: Option<Ipv4Addr>,
    /// Further names by which others find the container.
    pub aliases: Vec<String>,
    /// Further names for other containers, each with the name of that container.
    pub links: BTreeMap<String, String>,
    /// The number in the name of its interface.
    pub interface: usize,
}

/// What a node stores about a standalone container besides its plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    pub settings: OwnSettings,
    pub created: WallTime,
    /// Its memberships, in the order of its plan's attachments.
    pub endpoints: Vec<Endpoint>,
    /// The number that each port of its settings got at its last start.
    pub numbers: Vec<u16>,
    /// The volumes that were made for it alone.
    pub anonymous: Vec<String>,
    /// True once a user has started it.
    pub was_started: bool,
    /// True if a user has ended its last run.
    pub is_stopped: bool,
    /// Number of starts by its policy since a user started it.
    pub restarts: u64,
}

impl Standing {
    /// Returns true if the container starts again after a run that has ended with this code.
    pub fn restarts_after(&self, code: i32) -> bool {
        match self.settings.restart {
            _ if self.is_stopped => false,
            Restart::Never => false,
            Restart::Always | Restart::UnlessStopped => true,
            Restart::OnFailure(retries_max) => code != 0 && (retries_max == 0 || self.restarts < retries_max),
        }
    }

    /// Returns the ports of its last start, each with its number on the node.
    pub fn published(&self) -> impl Iterator<Item = (&WishedPort, PublishedPort)> {
        let ports = self.settings.ports.iter().zip(&self.numbers);
        ports.map(|(port, number)| (port, PublishedPort { transport: port.transport, number: *number }))
    }
}

/// A network that only containers of this node are in: what Docker calls a bridge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNetwork {
    pub id: ObjectId,
    pub request: NetworkRequest,
    pub block: Block,
    pub created: WallTime,
}

impl LocalNetwork {
    /// Returns the place of a container that has no address there yet.
    pub fn place(&self) -> Attachment {
        /// No tunnel takes a part of its packets.
        const MTU: u16 = 1500;
        Attachment {
            network: self.id,
            name: self.request.name.clone(),
            address: Ipv4Addr::UNSPECIFIED,
            subnet: self.block.subnet,
            gateway: self.block.gateway,
            ipv6: self.request.ipv6(self.id),
            mtu: self.request.mtu().unwrap_or(MTU),
            is_internal: self.request.internal,
        }
    }
}

/// A network that a container joins or leaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Move {
    Join(Box<(Attachment, Endpoint)>),
    Leave(ObjectId),
    /// Joins or leaves the predefined network `bridge`.
    Bridge(bool),
}

/// Changes what a container has at that moment, or says why it does not.
pub type Update = Box<dyn FnOnce(&mut Limits, &mut OwnSettings) -> Result<(), String> + Send>;

/// What a client waits for. Source: Docker Engine API v1.50, `ContainerWait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    NotRunning,
    NextExit,
    Removed,
}

/// How a container is asked to end. `None` stands for what its settings say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stopping {
    pub signal: Option<String>,
    pub grace: Option<Duration>,
}

/// An event of a standalone container or a local network. Source: Docker Engine API v1.50, `SystemEvents`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalEvent {
    /// `container` or `network`.
    pub kind: &'static str,
    pub action: &'static str,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
}

/// Opens ports of the machine, and forwards what arrives there.
#[async_trait]
pub trait HostPorts: Send + Sync {
    /// Begins to open a port on an address, or on all. Returns false if a container or a service has it.
    fn add(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) -> bool;

    /// Opens the port of a container that was running before the daemon was, even if a service wants it by now.
    fn keep(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr);

    /// Returns the result of the first attempt to open a port that was added.
    async fn opened(&self, port: PublishedPort) -> Result<(), String>;

    /// Closes a port, and waits until it can be added again.
    async fn remove(&self, port: PublishedPort);
}

/// The wait for the permission to use volumes.
pub type Admitting = BoxFuture<'static, Result<Box<dyn Send>, String>>;

/// What standalone containers need from the daemon.
pub struct Surroundings {
    pub ports: Box<dyn HostPorts>,
    /// Publishes an event.
    pub tell: Box<dyn Fn(LocalEvent) + Send + Sync>,
    /// Waits until volumes may be used here, or fails with the reason. None of them moves while the result exists.
    pub admit: Box<dyn Fn(BTreeSet<String>) -> Admitting + Send + Sync>,
    /// The node's API socket, for containers that mount an engine's.
    pub socket: Option<PathBuf>,
}

/// Keeps the standalone containers and the local networks of a node. Callers let every call run to its end.
#[async_trait]
pub trait Keeper: Send + Sync {
    /// Returns the work that watches the containers, and starts them again or removes them. Other calls fail once it is
    /// dropped.
    fn serve(self: Arc<Self>, hooks: Surroundings) -> BoxFuture<'static, ()>;

    /// Creates a container, and the volumes that it names.
    async fn create(&self, new: NewContainer) -> Result<(), DriverError>;

    /// Starts a container, also one that has ended. Returns false if it runs already.
    async fn start(&self, task: TaskId) -> Result<bool, DriverError>;

    /// Ends a container, which its policy then leaves alone. Returns false if it has ended already.
    async fn stop(&self, task: TaskId, options: &Stopping) -> Result<bool, DriverError>;

    /// Stops a container if it runs, and starts it.
    async fn restart(&self, task: TaskId, options: &Stopping) -> Result<(), DriverError>;

    /// Sends a signal to a running container. SIGKILL and its stop signal count as [`Keeper::stop`].
    async fn kill(&self, task: TaskId, signal: &str) -> Result<(), DriverError>;

    /// Removes a container, with `force` also a running one, and with `volumes` also its anonymous volumes.
    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), DriverError>;

    /// Pauses a running container, or lets it go on.
    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError>;

    /// Changes the limits and the settings of a container, also while it runs.
    async fn update(&self, task: TaskId, change: Update) -> Result<(), DriverError>;

    async fn rename(&self, task: TaskId, name: &str) -> Result<(), DriverError>;

    /// Returns what waits for a condition, counted from this call on.
    fn wait(&self, task: TaskId, condition: Condition) -> Result<BoxFuture<'static, Exit>, DriverError>;

    /// Connects to the streams of a container: now if it runs, or else from its next start on. The future has `None`
    /// if there is no such start.
    async fn attach(&self, task: TaskId, options: Wish) -> Result<BoxFuture<'static, Option<Attached>>, DriverError>;

    /// Changes the networks of a container, also while it runs.
    async fn rewire(&self, task: TaskId, change: Move) -> Result<(), DriverError>;

    fn networks(&self) -> Vec<LocalNetwork>;

    /// Creates a local network. It gets no addresses of `taken`, which are those of the cluster's networks.
    async fn create_network(&self, request: NetworkRequest, taken: Vec<Subnet>) -> Result<ObjectId, DriverError>;

    /// Removes a local network. Fails while containers run in it.
    async fn remove_network(&self, network: ObjectId) -> Result<(), DriverError>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_restart_policy_decides_which_exits_restart() {
        for (restart, is_stopped, restarts, code, want) in [
            (Restart::Never, false, 0, 1, false),
            (Restart::Always, false, 99, 0, true),
            (Restart::Always, true, 0, 137, false),
            (Restart::UnlessStopped, false, 0, 0, true),
            (Restart::OnFailure(0), false, 99, 1, true),
            (Restart::OnFailure(0), false, 0, 0, false),
            (Restart::OnFailure(2), false, 1, 1, true),
            (Restart::OnFailure(2), false, 2, 1, false),
        ] {
            let settings = OwnSettings { restart, ..OwnSettings::default() };
            let record = Standing { settings, is_stopped, restarts, ..Standing::default() };
            assert_eq!(record.restarts_after(code), want, "{restart:?} {is_stopped} {restarts} {code}");
        }
    }
}

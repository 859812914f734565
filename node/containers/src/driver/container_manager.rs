//! The interface for managing standalone containers and local networks, which `docker run` and Compose use on a node
//! without Docker Engine.
//!
//! A standalone container has an ID like a task's, by which the driver's other calls find it. Managers do not know
//! about it, so its own node restarts it according to its restart policy.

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
use shoal_control::network::overlay::Attachment;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{Block, NetworkRequest};
use shoal_protocol::spec::{
    ContainerSpec, Limits, LogDriver, NodeNetwork, PublishedPort, Transport,
};
use shoal_protocol::{ObjectId, TaskId, WallTime};

use super::container_ops::{AttachOptions, Attached};
use super::{DriverError, Exit};

/// A request to create a standalone container.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NewContainer {
    /// Identifier of 64 hexadecimal digits.
    pub id: String,
    pub name: String,
    pub spec: ContainerSpec,
    /// `Bridge` for every container that has a network namespace with interfaces.
    pub network: NodeNetwork,
    pub stop_grace: Duration,
    pub log_driver: Option<LogDriver>,
    pub limits: Limits,
    pub settings: StandaloneSettings,
    /// Its networks; the first one provides the default route.
    pub endpoints: Vec<(Attachment, Endpoint)>,
}

/// The settings that only standalone containers have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandaloneSettings {
    pub restart: Restart,
    /// True if the container is removed when it exits (`--rm`).
    pub removes_itself: bool,
    /// True if it is in the predefined network `bridge`.
    pub has_bridge: bool,
    pub ports: Vec<PortRequest>,
    /// The `Config` and `HostConfig` of the creation request, which clients read back.
    pub shown: Value,
}

/// Decides whether a container restarts after an exit. Source: Docker Engine API v1.50, `RestartPolicy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restart {
    #[default]
    Never,
    /// After every exit. A container that a user has stopped is restarted when the daemon starts.
    Always,
    UnlessStopped,
    /// After an exit code other than 0, at most this many times; 0 means no limit.
    OnFailure(u64),
}

/// A request to publish a port of a container on its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRequest {
    pub transport: Transport,
    /// The port in the container.
    pub target: u16,
    /// The node's address; `None` means all.
    pub address: Option<IpAddr>,
    /// The range of host ports, of which the first free one is used; 0 means an ephemeral port.
    pub numbers: RangeInclusive<u16>,
}

/// A container's settings in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// True for a network of this node, in which the container has an address only while it runs.
    pub is_local: bool,
    /// The static address, if the user set one.
    pub chosen: Option<Ipv4Addr>,
    /// Additional DNS names of the container.
    pub aliases: Vec<String>,
    /// The names of linked containers, by alias.
    pub links: BTreeMap<String, String>,
    /// The number in the interface's name.
    pub interface: usize,
}

/// What a node stores about a standalone container besides its plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandaloneRecord {
    pub settings: StandaloneSettings,
    pub created: WallTime,
    /// Its endpoints, in the order of its plan's attachments.
    pub endpoints: Vec<Endpoint>,
    /// The host port that each binding got at the last start.
    pub numbers: Vec<u16>,
    /// The names of its anonymous volumes.
    pub anonymous: Vec<String>,
    /// True once a user has started it.
    pub was_started: bool,
    /// True if a user has stopped it, which disables its restart policy.
    pub is_stopped: bool,
    /// Number of automatic restarts since a user last started it.
    pub restarts: u64,
}

impl StandaloneRecord {
    /// Returns true if the container is restarted after it exits with this code.
    pub fn restarts_after(&self, code: i32) -> bool {
        if self.is_stopped {
            return false;
        }

        match self.settings.restart {
            Restart::Never => false,
            Restart::Always | Restart::UnlessStopped => true,
            Restart::OnFailure(retries_max) => {
                code != 0 && (retries_max == 0 || self.restarts < retries_max)
            }
        }
    }

    /// Returns the port bindings, each with the host port that it got at the last start.
    pub fn published(&self) -> impl Iterator<Item = (&PortRequest, PublishedPort)> {
        let ports = self.settings.ports.iter().zip(&self.numbers);
        ports.map(|(port, number)| {
            let published = PublishedPort {
                transport: port.transport,
                number: *number,
            };
            (port, published)
        })
    }
}

/// A network that is local to this node, which Docker calls a bridge network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNetwork {
    pub id: ObjectId,
    pub request: NetworkRequest,
    pub block: Block,
    pub created: WallTime,
}

impl LocalNetwork {
    /// Returns an attachment to this network, without an address yet.
    pub fn attachment(&self) -> Attachment {
        /// Local networks have no tunnel overhead.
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
pub enum NetworkChange {
    Connect(Box<(Attachment, Endpoint)>),
    Disconnect(ObjectId),
    /// Joins or leaves the predefined network `bridge`.
    Bridge(bool),
}

/// Edits the current limits and settings of a container, or returns why the update is invalid.
pub type Update =
    Box<dyn FnOnce(&mut Limits, &mut StandaloneSettings) -> Result<(), String> + Send>;

/// What a client waits for. Source: Docker Engine API v1.50, `ContainerWait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

/// The signal and the timeout for stopping a container. `None` means the container's own setting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StopOptions {
    pub signal: Option<String>,
    pub timeout: Option<Duration>,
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

/// Opens ports on the host and forwards their traffic.
#[async_trait]
pub trait HostPorts: Send + Sync {
    /// Starts opening a port on one address, or on all. Returns false if a container or a service already uses it.
    fn add(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr) -> bool;

    /// Reopens the port of a container that outlived the previous daemon, even if a service has since requested it.
    fn restore(&self, port: PublishedPort, address: Option<IpAddr>, target: SocketAddr);

    /// Returns the result of the first attempt to open a port that was added.
    async fn opened(&self, port: PublishedPort) -> Result<(), String>;

    /// Closes a port, and waits until it can be added again.
    async fn remove(&self, port: PublishedPort);
}

/// Resolves to a guard once volumes may be used.
pub type VolumeAdmission = BoxFuture<'static, Result<Box<dyn Send>, String>>;

/// What standalone containers need from the daemon.
pub struct DaemonHooks {
    pub ports: Box<dyn HostPorts>,
    /// Publishes an event.
    pub emit: Box<dyn Fn(LocalEvent) + Send + Sync>,
    /// Waits until the volumes may be used on this node, or fails with the reason. None of them is moved while the
    /// returned guard exists.
    pub admit_volumes: Box<dyn Fn(BTreeSet<String>) -> VolumeAdmission + Send + Sync>,
    /// The node's API socket, for containers that mount the Docker socket.
    pub socket: Option<PathBuf>,
}

/// Manages the standalone containers and the local networks of a node. The calls are not cancel safe.
#[async_trait]
pub trait ContainerManager: Send + Sync {
    /// Returns the future that watches the containers, and restarts or removes them. Other calls fail once it is
    /// dropped.
    fn serve(self: Arc<Self>, hooks: DaemonHooks) -> BoxFuture<'static, ()>;

    /// Creates a container, and the volumes that it names.
    async fn create(&self, new: NewContainer) -> Result<(), DriverError>;

    /// Starts a container, even one that has exited. Returns false if it is already running.
    async fn start(&self, task: TaskId) -> Result<bool, DriverError>;

    /// Stops a container and disables its restart policy. Returns false if it was not running.
    async fn stop(&self, task: TaskId, options: &StopOptions) -> Result<bool, DriverError>;

    /// Stops a container if it is running, then starts it.
    async fn restart(&self, task: TaskId, options: &StopOptions) -> Result<(), DriverError>;

    /// Sends a signal to a running container. SIGKILL and its stop signal count as [`ContainerManager::stop`].
    async fn kill(&self, task: TaskId, signal: &str) -> Result<(), DriverError>;

    /// Removes a container. `force` allows removing a running one, and `volumes` also removes its anonymous volumes.
    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), DriverError>;

    /// Pauses or unpauses a running container.
    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError>;

    /// Changes the limits and settings of a container, which may be running.
    async fn update(&self, task: TaskId, change: Update) -> Result<(), DriverError>;

    async fn rename(&self, task: TaskId, name: &str) -> Result<(), DriverError>;

    /// Returns a future that waits for a condition. It observes every exit after this call.
    fn wait(
        &self,
        task: TaskId,
        condition: WaitCondition,
    ) -> Result<BoxFuture<'static, Exit>, DriverError>;

    /// Attaches to a container: immediately if it is running, otherwise at its next start. The future resolves to
    /// `None` if that start fails or the container is removed.
    async fn attach(
        &self,
        task: TaskId,
        options: AttachOptions,
    ) -> Result<BoxFuture<'static, Option<Attached>>, DriverError>;

    /// Changes the networks of a container, which may be running.
    async fn update_networks(&self, task: TaskId, change: NetworkChange)
    -> Result<(), DriverError>;

    fn networks(&self) -> Vec<LocalNetwork>;

    /// Creates a local network whose addresses do not overlap `taken`, the subnets of the cluster's networks.
    async fn create_network(
        &self,
        request: NetworkRequest,
        taken: Vec<Subnet>,
    ) -> Result<ObjectId, DriverError>;

    /// Removes a local network. Fails while containers are running in it.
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
            let settings = StandaloneSettings {
                restart,
                ..StandaloneSettings::default()
            };
            let record = StandaloneRecord {
                settings,
                is_stopped,
                restarts,
                ..StandaloneRecord::default()
            };
            assert_eq!(
                record.restarts_after(code),
                want,
                "{restart:?} {is_stopped} {restarts} {code}"
            );
        }
    }
}

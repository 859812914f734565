//! What the API needs from its node: one trait for each part of the API, and [`Backend`] for all of them.

use shoal_protocol::stack::StoredStack;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use axum::extract::Request;
use axum::response::Response;
use futures::stream::BoxStream;
use shoal_containers::driver::container_manager::ContainerManager;
use shoal_containers::driver::exec::{ExecProcess, Program};
use shoal_containers::driver::inventory::Inventory;
use shoal_containers::driver::volumes::Volumes;
use shoal_containers::driver::{
    DriverError, FailedCheck, ImageInfo, LogLine, LogQuery, Processes, RemovedImage,
};
use shoal_containers::log_archive::LogArchive;
use shoal_control::network::overlay::Attachment;
use shoal_control::scheduling::forecast::Scene;
use shoal_control::storage::volumes::{PlannedPromotion, promotion};
use shoal_identity::{Backup, Purpose, UnlockKey};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::KnownVolume;
use shoal_protocol::docker_api::{
    ContainerStats, DiskSpace, JoinTokens, PeerLink, RebalanceStatus, ServiceStates, StackReleases,
    TaskReachability,
};
use shoal_protocol::http::{CheckRequest, CheckResult, HttpRoute, NodeRequests, RenewRequest};
use shoal_protocol::object::Sealed;
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::{Availability, ContainerSpec, ServiceSpec};
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, ObjectId, ServiceId, TaskId, WallTime};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::Standby;
use tokio::io::AsyncRead;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::{ApiError, DockerProxy, EventBus, Snapshot, SnapshotQuery};

/// All operations that the API needs from its node.
pub trait Backend:
    SystemBackend
    + SnapshotBackend
    + ProxyBackend
    + SwarmBackend
    + LocalBackend
    + LogsBackend
    + ShoalBackend
    + Send
    + Sync
    + 'static
{
}

impl<T> Backend for T where
    T: SystemBackend
        + SnapshotBackend
        + ProxyBackend
        + SwarmBackend
        + LocalBackend
        + LogsBackend
        + ShoalBackend
        + Send
        + Sync
        + 'static
{
}

/// The state of the daemon itself, inside or outside a cluster.
pub trait SystemBackend {
    /// Returns this node's status, in a cluster or not.
    fn node_status(&self) -> NodeStatus;

    /// Returns true if this node's keys are encrypted on disk and have not been unlocked since the daemon started.
    fn is_locked(&self) -> bool;

    /// Returns what this node is waiting for before it can take part in its cluster, if anything.
    fn waiting_for(&self) -> Option<String>;

    /// Returns the space on the disk of this node's data directory; `None` if it is unknown.
    fn disk_space(&self) -> Option<DiskSpace>;

    /// Returns the bus to which this node publishes its events.
    fn events(&self) -> Arc<EventBus>;

    /// Returns the current time.
    fn now(&self) -> WallTime;
}

/// Reads of this node's replica of the cluster state.
#[async_trait]
pub trait SnapshotBackend {
    /// Copies what a request needs from this node's replicated state. Fails with [`ApiError::not_in_cluster`] outside a
    /// cluster.
    async fn snapshot(&self, query: SnapshotQuery) -> Result<Snapshot, ApiError>;

    /// Returns a receiver that is notified when the replicated state changes. Fails outside a cluster.
    async fn watch_changes(&self) -> Result<watch::Receiver<()>, ApiError>;

    /// Returns the health of the cluster. Fails with [`ApiError::not_in_cluster`] outside a cluster.
    async fn status(&self) -> Result<StatusReport, ApiError>;
}

/// The upstreams to which requests are forwarded: the Docker Engine, and other nodes.
#[async_trait]
pub trait ProxyBackend {
    /// Returns the Docker Engine that runs this node's containers; `None` if there is none, or the driver is not chosen
    /// yet.
    fn engine(&self) -> Option<Arc<DockerProxy>>;

    /// Sends a request to the API of another node. Returns as soon as the response begins.
    async fn forward(&self, node: NodeId, request: Request) -> Result<Response, ApiError>;
}

/// Writes to the cluster, and changes of this node's membership in it.
#[async_trait]
pub trait SwarmBackend {
    /// Writes an object through the holder of the catalog lease and waits until the write is durable.
    async fn write(&self, write: Write) -> Result<Written, WriteError>;

    /// Encrypts the data of a new secret, or registry credentials, so that they can be written. Fails on workers.
    async fn seal(&self, purpose: Purpose, data: Zeroizing<Vec<u8>>) -> Result<Sealed, WriteError>;

    /// Returns true if the data of a secret has this SHA-256 digest. Fails on workers.
    async fn secret_has_digest(&self, id: ObjectId, digest: [u8; 32]) -> Result<bool, WriteError>;

    /// Creates a new cluster with this node as its only member.
    async fn init(&self, options: InitOptions) -> Result<(), ApiError>;

    /// Joins an existing cluster.
    async fn join(&self, options: JoinOptions) -> Result<(), ApiError>;

    /// Leaves the cluster and stops this node's tasks.
    async fn leave(&self, force: bool) -> Result<(), ApiError>;

    /// Unlocks this node's keys, which are encrypted on disk.
    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError>;

    /// Returns the unlock key; `None` if autolock is off. Fails on workers.
    async fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, ApiError>;

    /// Returns the join tokens. Must be called on managers only.
    async fn join_tokens(&self) -> Result<JoinTokens, ApiError>;

    /// Replaces join tokens, keys or settings. `version` is the index of the cluster object that the caller read.
    async fn rotate(&self, update: ClusterUpdate, version: u64) -> Result<Written, WriteError>;
}

/// The containers, images, volumes and network addresses of this node.
#[async_trait]
pub trait LocalBackend {
    /// Returns the driver's view of this node's containers, images and volumes. Fails if the driver has none.
    async fn inventory(&self) -> Result<Arc<dyn Inventory>, ApiError>;

    /// Returns the manager of standalone containers of the embedded driver. Fails outside a cluster.
    async fn container_manager(&self) -> Result<Arc<dyn ContainerManager>, ApiError>;

    /// Starts an exec process in the container of a task of this node; returns once it is running.
    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError>;

    /// Returns the resource usage of the container of a task of this node.
    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError>;

    /// Lists the processes in the container of a task of this node, as `ps` does with these arguments.
    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError>;

    /// Removes the exited container of a task of this node.
    async fn remove_container(&self, task: TaskId) -> Result<(), DriverError>;

    /// Lists the images of this node.
    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError>;

    /// Stores the images of an archive on this node and returns their references.
    async fn load_image(
        &self,
        archive: Box<dyn AsyncRead + Send + Unpin>,
    ) -> Result<Vec<String>, DriverError>;

    /// Removes an image from this node. With `force`, it is removed even if stopped containers use it.
    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError>;

    /// Returns the named volumes of this node. Fails if the driver keeps no volumes.
    async fn volumes(&self) -> Result<Arc<dyn Volumes>, ApiError>;

    /// Reserves an address in each of these networks, for one minute, for a container that is about to be connected to
    /// them.
    async fn reserve_addresses(
        &self,
        networks: BTreeSet<ObjectId>,
    ) -> Result<AddressReservation, ApiError>;

    /// Releases the addresses that were reserved for a container that was never connected.
    async fn release_addresses(&self, id: TaskId);
}

/// The output of this node's containers.
#[async_trait]
pub trait LogsBackend {
    /// Returns the output of a task of this node.
    async fn logs(&self, task: TaskId, query: LogQuery) -> Result<LogLines, DriverError>;

    /// Returns the health check that made a task of this node unhealthy or keeps it from starting, if it is still known.
    async fn failed_check(&self, task: TaskId) -> Option<FailedCheck>;

    /// Returns the archived output of this node's tasks whose containers have been removed.
    fn log_archive(&self) -> Arc<LogArchive>;

    /// Returns true if the operator lets every worker read the output of this node's tasks.
    fn workers_read_all_logs(&self) -> bool;
}

/// The operations behind `/shoal/*`, which Docker does not have.
#[async_trait]
pub trait ShoalBackend {
    /// Checks the certificates and the users in the secrets that these routes name.
    async fn check_route_secrets(&self, routes: &[HttpRoute]) -> Result<(), ApiError>;

    /// Returns the root of the private CA in PEM format; `None` until a route has needed it.
    async fn private_root(&self) -> Result<Option<String>, ApiError>;

    /// Requests the root of a route from one of its tasks. Returns `None` if there is no such route.
    async fn check_route(&self, request: &CheckRequest) -> Result<Option<CheckResult>, ApiError>;

    /// Returns the requests to a host name that this node has served since a cursor.
    async fn route_requests(
        &self,
        host: &str,
        after: Option<u64>,
    ) -> Result<NodeRequests, ApiError>;

    /// Returns true if this node is a member of a cluster, and cannot reach a majority of its voters.
    async fn lacks_quorum(&self) -> bool;

    /// Fetches the metrics of the HTTP proxy's process, if one runs.
    async fn refresh_http_metrics(&self) {}

    /// Marks HTTPS keys as due for replacement.
    async fn renew_certificates(&self, request: RenewRequest) -> Result<(), ApiError>;

    /// Recovers the cluster from this manager's state alone. Fails while a majority of the voters responds. Returns
    /// the changes in that state that may never have been acknowledged.
    async fn recover(&self) -> Result<Vec<String>, ApiError>;

    /// Returns the state of a service's rebalancing or, if none is active, the moves that one would make.
    async fn rebalance_status(&self, service: ServiceId) -> Result<RebalanceStatus, ApiError>;

    /// Returns the facts by which a release judges the services of a `stack`, and the one with the ID `service`.
    async fn service_states(
        &self,
        stack: Option<String>,
        service: Option<ServiceId>,
    ) -> Result<ServiceStates, ApiError>;

    /// Returns the record of a stack with its parts.
    async fn stack(&self, name: String) -> Result<StoredStack, ApiError>;

    /// Returns the history and the last releases of a stack.
    async fn stack_releases(&self, stack: String) -> Result<StackReleases, ApiError>;

    /// Returns a backup from which the cluster can be restored. Fails on workers.
    async fn backup(&self) -> Result<Backup, ApiError>;

    /// Restores a cluster from a backup, with this node as its only manager. Fails while managers of that cluster
    /// respond, unless `force` is set.
    async fn restore(
        &self,
        backup: Backup,
        availability: Availability,
        force: bool,
    ) -> Result<(), ApiError>;

    /// Returns the service that moves volumes between nodes. Fails with [`ApiError::not_in_cluster`] outside a cluster.
    async fn volume_moves(&self) -> Result<Arc<Moves>, ApiError>;

    /// Returns the service that keeps standby copies. Fails with [`ApiError::not_in_cluster`] outside a cluster.
    async fn standby(&self) -> Result<Arc<Standby>, ApiError>;

    /// Sends a test message to the cluster's webhook, from this node.
    async fn send_test_alert(&self) -> Result<(), ApiError>;

    /// Returns the links that this node has or should have.
    async fn links(&self) -> Result<Vec<PeerLink>, ApiError>;

    /// Plans the changes that make the requested copy or volume the primary.
    async fn plan_promotion(
        &self,
        request: promotion::Request,
    ) -> Result<PlannedPromotion, ApiError>;

    /// Returns the warnings about a service's data that a user should see before this spec is applied.
    async fn data_warnings(
        &self,
        id: ServiceId,
        spec: ServiceSpec,
    ) -> Result<Vec<String>, ApiError>;

    /// Returns the names of the volumes that services keep for their images.
    async fn image_volumes(&self) -> Result<BTreeMap<ServiceId, BTreeSet<String>>, ApiError>;

    /// Returns the volumes in the replicated state, including those of nodes that are down or removed.
    async fn known_volumes(&self) -> Result<Vec<KnownVolume>, ApiError>;

    /// Returns those of this node's volumes that `prune` has to keep.
    async fn protected_volumes(&self, names: Vec<String>) -> Result<BTreeSet<String>, ApiError>;

    /// Returns a copy of the control state from which a forecast is computed.
    async fn scene(&self) -> Result<Scene, ApiError>;

    /// Returns the nodes to which this node keeps a link even while it is idle.
    async fn neighbours(&self) -> Result<Vec<NodeId>, ApiError>;

    /// Returns true if the operator lets this node send images to other nodes. A built image is sent regardless.
    fn shares_images(&self) -> bool;

    /// Returns whether a node is allowed to fetch the image with this digest or ID.
    async fn may_fetch_image(&self, node: NodeId, digest: String) -> Result<bool, ApiError>;

    /// Returns the nodes that keep a spare image of a service.
    async fn image_keepers(&self, service: ServiceId) -> Result<BTreeSet<NodeId>, ApiError>;

    /// Returns the containers of a service, current or previous, whose images a node keeps as spares.
    async fn spares_kept_by(
        &self,
        node: NodeId,
        service: ServiceId,
    ) -> Result<Vec<ContainerSpec>, ApiError>;

    /// Pulls the image of a service of which this node is such a keeper, unless it is present.
    async fn keep_image(&self, service: ServiceId, spec: &ServiceSpec) -> Result<(), ApiError>;

    /// Decrypts the registry credentials of a service. Fails on workers.
    async fn unseal_credentials(
        &self,
        service: ServiceId,
        sealed: Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, ApiError>;

    /// Returns the secret by which peers join; `None` if the cluster has none.
    async fn cluster_secret(&self) -> Result<Option<Zeroizing<String>>, ApiError>;

    /// Checks how this node's containers reach the tasks of a service, or of all services for `None`, through their
    /// shared networks.
    async fn check_networks(
        &self,
        service: Option<String>,
    ) -> Result<Vec<TaskReachability>, ApiError>;
}

/// The lines of a task's output, oldest first.
pub type LogLines = BoxStream<'static, Result<LogLine, DriverError>>;

/// The secrets and settings of the cluster that a user wants to replace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterUpdate {
    /// The roles whose join tokens are replaced.
    pub tokens: Vec<Role>,
    /// True to replace the root certificate, the managers' key and both join tokens.
    pub keys: bool,
    /// True to replace the unlock key.
    pub unlock_key: bool,
    /// True to give the cluster a new secret by which peers join.
    pub cluster_secret: bool,
    /// The new settings; `None` leaves them as they are.
    pub settings: Option<ClusterSettings>,
    /// New settings that are only displayed, as in [`shoal_protocol::value::ClusterObject::shown`]; `None` leaves them
    /// as they are.
    pub shown: Option<String>,
}

/// Addresses as the user gave them, in Docker's syntax: an IP address or a network interface, with or without a port.
/// Empty if not given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressOptions {
    /// Address to listen on for other nodes.
    pub listen: String,
    /// Address to advertise to other nodes.
    pub advertise: String,
}

/// The parameters of a new cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InitOptions {
    /// The cluster's first settings.
    pub settings: ClusterSettings,
    /// Settings that are only displayed, as in [`shoal_protocol::value::ClusterObject::shown`].
    pub shown: String,
    /// Whether this node accepts tasks.
    pub availability: Availability,
    /// The addresses of this node that the user gave.
    pub addresses: AddressOptions,
}

/// The parameters with which this node joins a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinOptions {
    /// Addresses of members, as `HOST:PORT`. It is enough if one of them responds.
    pub seeds: Vec<String>,
    /// The join token.
    pub token: String,
    /// Whether this node accepts tasks.
    pub availability: Availability,
    /// The addresses of this node that the user gave.
    pub addresses: AddressOptions,
}

/// Addresses in networks that are reserved for a container which is about to be connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressReservation {
    /// Identifies the reservation; stands in for a task's identifier.
    pub id: TaskId,
    /// The node that reserved the addresses: this one.
    pub node: NodeId,
    /// One attachment for each network, with the name by which the engine knows that network.
    pub attachments: Vec<(Attachment, String)>,
}

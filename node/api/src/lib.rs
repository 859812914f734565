//! The HTTP API: the part of Docker's Engine API that clients need to drive a cluster, and a few calls of shoal's own.
//!
//! A handler asks the [`Backend`] for a [`snapshot::Snapshot`] and renders it; it does not know how the cluster
//! decides. Every node answers reads from its own copy of the replicated state. Writes go to [`Backend::write`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request};
use axum::response::Response;
use axum::routing::{delete, get, post};
use futures::stream::BoxStream;
use shoal_containers::driver::exec::{Launched, Program};
use shoal_containers::driver::inventory::Inventory;
use shoal_containers::driver::keeper::Keeper;
use shoal_containers::driver::volumes::Volumes;
use shoal_containers::driver::{DriverError, ImageInfo, LogLine, LogQuery, Processes, RemovedImage};
use shoal_containers::moves::Moves;
use shoal_control::overlay::Attachment;
use shoal_control::quota::Limits;
use shoal_identity::{BACKUP_BYTES_MAX, Backup, Purpose, UnlockKey};
use shoal_network::room::Room;
use shoal_protocol::docker_api::{ContainerStats, JoinTokens, TaskReach};
use shoal_protocol::object::Sealed;
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::Availability;
use shoal_protocol::token::Role;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Kind, NodeId, ObjectId, TaskId, WallTime};
use tokio::io::AsyncRead;
use tokio::sync::watch;
use zeroize::Zeroizing;

pub mod docker_proxy;
pub mod error;
pub mod events;
pub mod listen;
mod local;
pub mod metrics;
pub mod render;
pub mod server;
mod shoal;
pub mod snapshot;
mod swarm;

mod logs;
mod system;

#[cfg(test)]
mod tests;

pub use self::docker_proxy::Engine;
pub use self::local::volumes::COPY_HEADER;
use self::server::caller::Account;
pub use error::ApiError;
pub use events::Hub;
pub use metrics::Metrics;
pub use snapshot::{Snapshot, StatusReport, Want};

/// Upper bound on the bytes of a request's body; larger ones get status 413. Images are streamed and have no limit
/// here.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Requests in progress at once: all, those of one client on another machine or of one other node, and the part for
/// users of this machine. Further ones get status 503.
const REQUESTS: Limits = Limits { total: 512, each: 128, own: 128 };

/// The lines of a task's output, oldest first.
pub type LogLines = BoxStream<'static, Result<LogLine, DriverError>>;

/// The secrets and settings of the cluster that a user wants to replace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rotation {
    /// The roles whose join tokens are replaced.
    pub tokens: Vec<Role>,
    /// True to replace the root certificate, the managers' key and both join tokens.
    pub keys: bool,
    /// True to replace the unlock key.
    pub unlock_key: bool,
    /// The new settings; `None` leaves them as they are.
    pub settings: Option<ClusterSettings>,
    /// New settings that are only displayed, as in [`shoal_protocol::value::ClusterObject::shown`]; `None` leaves them
    /// as they are.
    pub shown: Option<String>,
}

/// Addresses as the user gave them, in Docker's syntax: an IP address or a network interface, with or without a port.
/// Empty if not given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GivenAddresses {
    /// Address to listen on for other nodes.
    pub listen: String,
    /// Address to advertise to other nodes.
    pub advertise: String,
}

/// The parameters of a new cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Founding {
    /// The cluster's first settings.
    pub settings: ClusterSettings,
    /// Settings that are only displayed, as in [`shoal_protocol::value::ClusterObject::shown`].
    pub shown: String,
    /// Tells if this node takes tasks.
    pub availability: Availability,
    /// The addresses of this node that the user gave.
    pub addresses: GivenAddresses,
}

/// The parameters with which this node joins a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Joining {
    /// Addresses of members, as `HOST:PORT`; one that answers is enough.
    pub seeds: Vec<String>,
    /// The join token.
    pub token: String,
    /// Tells if this node takes tasks.
    pub availability: Availability,
    /// The addresses of this node that the user gave.
    pub addresses: GivenAddresses,
}

/// Addresses in networks that are reserved for a container which is about to be connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserved {
    /// Identifies the reservation; stands in for a task's identifier.
    pub id: TaskId,
    /// The node that reserved the addresses: this one.
    pub node: NodeId,
    /// One attachment for each network, with the name by which the engine knows that network.
    pub places: Vec<(Attachment, String)>,
}

/// The operations that the API needs from its node.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns this node's status, in a cluster or not.
    fn node(&self) -> NodeStatus;

    /// Returns true while this node's keys are sealed on its disk and were not unlocked since its start.
    fn is_locked(&self) -> bool;

    /// Returns what this node waits for before it takes part in its cluster; `None` if it waits for nothing.
    fn missing(&self) -> Option<String>;

    /// Returns true if the operator lets every worker read the output of this node's tasks.
    fn is_output_open(&self) -> bool;

    /// Returns the hub to which this node publishes its events.
    fn events(&self) -> Arc<Hub>;

    /// Returns the current time.
    fn now(&self) -> WallTime;

    /// Returns the Docker Engine that runs this node's containers; `None` if there is none, or the driver is not chosen
    /// yet.
    fn engine(&self) -> Option<Arc<Engine>>;

    /// Copies what a request needs from this node's replicated state. Fails with [`ApiError::not_in_cluster`] outside a
    /// cluster.
    async fn snapshot(&self, want: Want) -> Result<Snapshot, ApiError>;

    /// Returns what tells that this node's replicated state has changed. Fails outside a cluster.
    async fn changes(&self) -> Result<watch::Receiver<()>, ApiError>;

    /// Returns the health of the cluster. Fails with [`ApiError::not_in_cluster`] outside a cluster.
    async fn status(&self) -> Result<StatusReport, ApiError>;

    /// Reserves an address in each of these networks, for one minute, for a container that is about to be connected to
    /// them.
    async fn reserve(&self, networks: BTreeSet<ObjectId>) -> Result<Reserved, ApiError>;

    /// Releases the addresses that were reserved for a container that was not connected after all.
    async fn release(&self, id: TaskId);

    /// Writes an object through the holder of the catalog lease and waits until the write is durable.
    async fn write(&self, write: Write) -> Result<Written, WriteError>;

    /// Encrypts the data of a new secret, or registry credentials, so that they can be written. Fails on workers.
    async fn seal(&self, purpose: Purpose, data: Zeroizing<Vec<u8>>) -> Result<Sealed, WriteError>;

    /// Returns true if the secret `id` has exactly this data. Fails on workers.
    async fn holds(&self, id: ObjectId, data: Zeroizing<Vec<u8>>) -> Result<bool, WriteError>;

    /// Creates a new cluster with this node as its only member.
    async fn init(&self, founding: Founding) -> Result<(), ApiError>;

    /// Joins an existing cluster.
    async fn join(&self, joining: Joining) -> Result<(), ApiError>;

    /// Unlocks this node's keys, which are sealed on its disk.
    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError>;

    /// Returns the unlock key; `None` if autolock is off. Fails on workers.
    async fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, ApiError>;

    /// Lets the cluster continue from this manager's state alone. Fails while a majority of the voters answers. Returns
    /// the changes in that state that may never have been acknowledged.
    async fn recover(&self) -> Result<Vec<String>, ApiError>;

    /// Returns a backup from which the cluster can be restored. Fails on workers.
    async fn backup(&self) -> Result<Backup, ApiError>;

    /// Restores a cluster from a backup, with this node as its only manager. Fails while managers of that cluster
    /// answer, unless `force` is set.
    async fn restore(&self, backup: Backup, availability: Availability, force: bool) -> Result<(), ApiError>;

    /// Leaves the cluster and stops this node's tasks.
    async fn leave(&self, force: bool) -> Result<(), ApiError>;

    /// Returns the join tokens. Must be called on managers only.
    async fn tokens(&self) -> Result<JoinTokens, ApiError>;

    /// Replaces join tokens, keys or settings. `version` is the index of the cluster object that the caller read.
    async fn rotate(&self, what: Rotation, version: u64) -> Result<Written, WriteError>;

    /// Returns the output of a task of this node.
    async fn logs(&self, task: TaskId, query: LogQuery) -> Result<LogLines, DriverError>;

    /// Starts another program in the container of a task of this node; returns once the program runs.
    async fn execute(&self, task: TaskId, program: &Program) -> Result<Launched, DriverError>;

    /// Returns the resource usage of the container of a task of this node.
    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError>;

    /// Lists the processes in the container of a task of this node, as `ps` does with these arguments.
    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError>;

    /// Removes the container of a task of this node, which has ended.
    async fn remove_container(&self, task: TaskId) -> Result<(), DriverError>;

    /// Stores the images of an archive on this node and returns their references.
    async fn load_image(&self, archive: Box<dyn AsyncRead + Send + Unpin>) -> Result<Vec<String>, DriverError>;

    /// Lists the images of this node.
    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError>;

    /// Returns the driver's view of this node's containers, images and volumes. Fails if the driver has none.
    async fn inventory(&self) -> Result<Arc<dyn Inventory>, ApiError>;

    /// Returns what keeps standalone containers without an engine. Fails outside a cluster.
    async fn keeper(&self) -> Result<Arc<dyn Keeper>, ApiError>;

    /// Returns the named volumes of this node. Fails if the driver keeps no volumes.
    async fn volumes(&self) -> Result<Arc<dyn Volumes>, ApiError>;

    /// Returns the service that moves volumes between nodes. Fails with [`ApiError::not_in_cluster`] outside a cluster.
    async fn moves(&self) -> Result<Arc<Moves>, ApiError>;

    /// Removes an image from this node; with `force` also if containers that have stopped use it.
    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError>;

    /// Checks how this node's containers reach the tasks of a service, or of all services for `None`, through their
    /// shared networks.
    async fn reach(&self, service: Option<String>) -> Result<Vec<TaskReach>, ApiError>;

    /// Sends a request to the API of another node. Returns as soon as the response begins.
    async fn forward(&self, node: NodeId, request: Request) -> Result<Response, ApiError>;
}

/// Marks a request that came from another node, with that node's ID and role. The engine behind this node never gets
/// these requests unchanged.
#[derive(Debug, Clone, Copy)]
pub struct FromPeer(pub NodeId, pub Role);

/// The state that all handlers share. Cheap to clone.
#[derive(Clone)]
struct Api {
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    room: Room<Account>,
    /// Places for checks of networks.
    checks: Room<Account>,
    /// Number of requests so far; each request is logged with its number.
    requests: Arc<AtomicU64>,
    page: Arc<shoal::page::Latest>,
    execs: local::exec::Execs,
}

/// Builds the API's router, for this node's sockets and for requests that other nodes forward.
pub fn router(backend: Arc<dyn Backend>, metrics: Arc<Metrics>) -> Router {
    let api = Api {
        backend,
        metrics,
        room: Room::new(REQUESTS),
        checks: Room::new(shoal::network_check::CHECKS),
        requests: Arc::default(),
        page: Arc::default(),
        execs: local::exec::Execs::default(),
    };
    let routes = routes(&api)
        .fallback(server::unsupported::fallback)
        .method_not_allowed_fallback(server::unsupported::fallback)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(api.clone());
    // The gate removes the version from the path, which has to happen before routing. So it wraps the whole router.
    Router::new().fallback_service(routes).layer(axum::middleware::from_fn_with_state(api, server::middleware::pass))
}

fn routes(api: &Api) -> Router<Api> {
    Router::new()
        .route("/", get(shoal::page::show))
        .route("/shoal/page", get(shoal::page::show_contents))
        .route("/shoal/page/log/{id}", get(shoal::page::show_log))
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/events", get(events::show))
        .route("/metrics", get(metrics::show))
        .route("/shoal/status", get(system::status))
        .route("/shoal/networks/check", get(shoal::network_check::check))
        .route("/shoal/stats", get(local::containers::stats::of_tasks))
        .route("/shoal/layers/{digest}", get(local::images::save::layer))
        .route("/shoal/self/{what}", post(swarm::nodes::change_self))
        .route("/shoal/upgrade", get(shoal::upgrade::show).post(shoal::upgrade::finish))
        .route("/shoal/recover", post(shoal::recovery::recover))
        .route("/shoal/backup", post(shoal::recovery::backup))
        .route("/shoal/restore", post(shoal::recovery::restore).layer(DefaultBodyLimit::max(BACKUP_BYTES_MAX)))
        .route("/distribution/{*image}", get(local::registry::distribution))
        .route("/auth", post(local::registry::log_in))
        .route("/swarm", get(swarm::cluster::inspect))
        .route("/swarm/init", post(swarm::cluster::init))
        .route("/swarm/join", post(swarm::cluster::join))
        .route("/swarm/leave", post(swarm::cluster::leave))
        .route("/swarm/update", post(swarm::cluster::update))
        .route(
            "/swarm/unlock",
            post(swarm::cluster::unlock).layer(DefaultBodyLimit::max(swarm::cluster::UNLOCK_BYTES_MAX)),
        )
        .route("/swarm/unlockkey", get(swarm::cluster::unlock_key))
        .route("/nodes", get(swarm::nodes::list))
        .route("/nodes/{id}", get(swarm::nodes::inspect).delete(swarm::nodes::remove))
        .route("/nodes/{id}/update", post(swarm::nodes::update))
        .route("/services", get(swarm::services::list))
        .route("/services/create", post(swarm::services::create))
        .route("/services/{id}", get(swarm::services::inspect).delete(swarm::services::remove))
        .route("/services/{id}/update", post(swarm::services::update))
        .route("/services/{id}/logs", get(logs::of_service))
        .merge(swarm::secrets_configs::routes(Kind::Secret))
        .merge(swarm::secrets_configs::routes(Kind::Config))
        .route("/networks", get(swarm::networks::list))
        .route("/networks/create", post(swarm::networks::create))
        .route("/networks/prune", post(swarm::networks::prune))
        .route("/networks/{id}/connect", post(swarm::networks::connect))
        .route("/networks/{id}/disconnect", post(swarm::networks::disconnect))
        .route("/networks/{id}", get(swarm::networks::inspect).delete(swarm::networks::remove))
        .route("/tasks", get(swarm::tasks::list))
        .route("/tasks/{id}", get(swarm::tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::of_task))
        .route(
            "/tasks/{id}/exec",
            post(swarm::tasks::exec::create).layer(DefaultBodyLimit::max(local::exec::BODY_BYTES_MAX)),
        )
        .route("/tasks/{id}/exec/{exec}/start", post(swarm::tasks::exec::start))
        .route("/tasks/{id}/exec/{exec}/resize", post(swarm::tasks::exec::resize))
        .route("/tasks/{id}/exec/{exec}/json", get(swarm::tasks::exec::inspect))
        .route("/tasks/{id}/attach", post(local::containers::attach::of_task))
        .route("/tasks/{id}/resize", post(local::containers::attach::of_task))
        .route("/tasks/{id}/archive", get(local::containers::files::of_task).put(local::containers::files::of_task))
        .merge(engine_routes())
        .merge(volume_routes(api))
        .route("/system/df", get(local::disk_usage::show))
}

/// Returns the routes of images and containers, which a Docker Engine answers where there is one.
fn engine_routes() -> Router<Api> {
    Router::new()
        .route("/images/json", get(local::images::list))
        .route("/images/load", post(local::images::load).layer(DefaultBodyLimit::disable()))
        .route("/images/create", post(local::images::create))
        .route("/commit", post(local::images::commit::commit))
        .route("/images/get", get(local::images::save::save_all))
        .route("/images/prune", post(local::prune::images))
        .route("/containers/prune", post(local::prune::containers))
        .route("/build/prune", post(local::prune::build_cache))
        .route("/images/{*name}", delete(local::images::remove).get(local::images::inspect).post(local::images::tag))
        .route("/containers/json", get(local::containers::list::list))
        .route("/containers/create", post(local::containers::start::create))
        .route("/containers/{id}/start", post(local::containers::start::start))
        .route("/containers/{id}/restart", post(local::containers::stop::restart))
        .route("/containers/{id}/pause", post(local::containers::start::pause))
        .route("/containers/{id}/unpause", post(local::containers::start::unpause))
        .route("/containers/{id}/update", post(local::containers::start::update))
        .route("/containers/{id}/changes", get(local::containers::files::changes))
        .route("/containers/{id}/export", get(local::containers::files::export))
        .route("/containers/{id}/rename", post(local::containers::start::rename))
        .route("/containers/{id}", delete(local::containers::stop::remove))
        .route("/containers/{id}/attach", post(local::containers::attach::attach))
        .route("/containers/{id}/resize", post(local::containers::attach::resize))
        .route("/containers/{id}/kill", post(local::containers::stop::kill))
        .route("/containers/{id}/stop", post(local::containers::stop::stop))
        .route("/containers/{id}/wait", post(local::containers::stop::wait))
        .route(
            "/containers/{id}/archive",
            get(local::containers::files::of_container).put(local::containers::files::of_container),
        )
        .route("/containers/{id}/json", get(local::containers::list::inspect))
        .route("/containers/{id}/logs", get(local::containers::list::logs))
        .route("/containers/{id}/stats", get(local::containers::stats::of_container))
        .route("/containers/{id}/top", get(local::containers::stats::top))
        .route(
            "/containers/{id}/exec",
            post(local::exec::create).layer(DefaultBodyLimit::max(local::exec::BODY_BYTES_MAX)),
        )
        .route("/exec/{id}/start", post(local::exec::start))
        .route("/exec/{id}/resize", post(local::exec::resize))
        .route("/exec/{id}/json", get(local::exec::inspect))
}

fn volume_routes(api: &Api) -> Router<Api> {
    let at_node = Router::new()
        .route("/shoal/images", get(local::images::list))
        .route("/shoal/volumes/create", post(local::volumes::create_on))
        .route("/shoal/volumes/{name}", delete(local::volumes::remove_on))
        .route(
            "/shoal/volumes/{name}/archive",
            get(local::volumes::archive).post(local::volumes::restore).layer(DefaultBodyLimit::disable()),
        )
        .route("/shoal/volumes/{name}/copy", post(local::volumes::copy))
        .route_layer(axum::middleware::from_fn_with_state(api.clone(), local::volumes::pass_to_node));
    Router::new()
        .route("/volumes", get(local::volumes::list))
        .route("/volumes/create", post(local::volumes::create))
        .route("/volumes/prune", post(local::volumes::prune))
        .route("/volumes/{name}", get(local::volumes::inspect).delete(local::volumes::remove))
        .route("/shoal/volumes", get(local::volumes::list_all))
        .route("/shoal/tagged", get(swarm::services::resolve_image::tagged))
        .route("/shoal/services/{name}/image", get(swarm::services::resolve_image::changed))
        .merge(at_node)
        .route("/shoal/volumes/{name}/move", post(local::volumes::move_volume))
        .route("/shoal/services/{name}/move", post(local::volumes::move_service))
        .route("/shoal/volumes/{name}/offer", post(local::volumes::offer))
        .route("/shoal/volumes/{name}/take", post(local::volumes::receive_volume))
        .route("/shoal/moves/{ticket}/finish", post(local::volumes::finish))
        .route("/shoal/moves/{ticket}/files", post(local::volumes::files))
        .route("/shoal/moves/{ticket}/give", post(local::volumes::give))
        .route("/shoal/moves/{ticket}/confirm", post(local::volumes::confirm))
        .route("/shoal/moves/{ticket}/decline", post(local::volumes::decline))
}

/// Returns the message in the body of an error response.
pub async fn read_refusal(response: Response) -> String {
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), BODY_BYTES_MAX).await.unwrap_or_default();
    let value = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
    value["message"].as_str().map_or_else(|| status.to_string(), str::to_owned)
}

/// Returns an empty body, for requests and responses that have none.
fn no_body() -> Body {
    Body::empty()
}

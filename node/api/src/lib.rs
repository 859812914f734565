//! The HTTP API: the part of Docker's Engine API that clients need to drive a cluster, and a few calls of shoal's own.
//!
//! A handler gets a [`Snapshot`] from the [`Backend`] and renders it; it does not know how the cluster makes decisions.
//! Every node serves reads from its own replica. Writes go to [`SwarmBackend::write`].
//!
//! Every request passes the middleware in [`server`], which sends it to [`docker_proxy`] or to a handler. The routes
//! are defined beside their handlers: in `swarm` for the cluster, `local` for this node's containers, images and
//! volumes, `shoal` for what Docker does not have, and `system` for the daemon itself.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::Router;
use shoal_protocol::NodeId;
use shoal_semaphore::{FairSemaphore, Limits};

use self::server::caller::QuotaKey;

mod backend;
pub mod docker_proxy;
pub mod error;
pub mod events;
mod local;
mod logs;
pub mod metrics;
mod name_generator;
mod render;
pub mod server;
mod shoal;
pub mod snapshot;
mod swarm;
mod system;

#[cfg(test)]
mod tests;

pub use backend::{
    AddressOptions, AddressReservation, Backend, ClusterUpdate, InitOptions, JoinOptions,
    LocalBackend, LogLines, LogsBackend, ProxyBackend, ShoalBackend, SnapshotBackend, SwarmBackend,
    SystemBackend,
};
pub use docker_proxy::DockerProxy;
pub use error::{ApiError, read_error_message};
pub use events::EventBus;
pub use metrics::Metrics;
pub use server::caller::FromPeer;
pub use shoal::service_images::pull_on_keepers;
pub use shoal::status::ungrouped_status;
pub use shoal::volumes::peer_routes::COPY_HEADER;
pub use snapshot::{Snapshot, SnapshotQuery};

/// Upper bound on the bytes of a request's body; larger ones get status 413. Images are streamed and have no limit
/// here.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Limits on concurrent requests: in total, per remote client or peer, and reserved for local users. Further requests
/// get status 503.
const REQUEST_LIMITS: Limits = Limits {
    total: 512,
    per_source: 128,
    local_reserve: 128,
};

/// The state that all handlers share. Cheap to clone.
#[derive(Clone)]
struct Api {
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    request_permits: FairSemaphore<QuotaKey>,
    /// Limits concurrent network checks.
    network_check_permits: FairSemaphore<QuotaKey>,
    /// Limits concurrent transfers of built images to other nodes.
    image_transfer_permits: FairSemaphore<NodeId>,
    /// Number of requests so far; each request is logged with its number.
    request_count: Arc<AtomicU64>,
    page_cache: Arc<shoal::page::PageCache>,
    execs: local::exec::Execs,
}

/// Builds the API's router, for this node's sockets and for requests that other nodes forward.
pub fn router(backend: Arc<dyn Backend>, metrics: Arc<Metrics>) -> Router {
    let api = Api {
        backend,
        metrics,
        request_permits: FairSemaphore::new(REQUEST_LIMITS),
        network_check_permits: FairSemaphore::new(shoal::network_check::CHECK_LIMITS),
        image_transfer_permits: FairSemaphore::new(shoal::built_images::TRANSFER_LIMITS),
        request_count: Arc::default(),
        page_cache: Arc::default(),
        execs: local::exec::Execs::default(),
    };

    let routes = system::routes()
        .merge(swarm::routes())
        .merge(local::routes())
        .merge(shoal::routes(&api))
        .fallback(server::unsupported::fallback)
        .method_not_allowed_fallback(server::unsupported::fallback);
    let routes = server::body_limit::by_default(BODY_BYTES_MAX, routes).with_state(api.clone());

    // The middleware removes the version from the path, which has to happen before routing. So it wraps the whole
    // router.
    Router::new()
        .fallback_service(routes)
        .layer(axum::middleware::from_fn_with_state(
            api,
            server::middleware::handle,
        ))
}

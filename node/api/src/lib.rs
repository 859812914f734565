//! The HTTP API: the part of Docker's Engine API that clients need to drive a cluster, and a few calls of shoal's own.
//!
//! A handler asks the [`Backend`] for a [`snapshot::Snapshot`] and renders it; it does not know how the cluster
//! decides. Every node answers reads from its own copy of the replicated state. Writes go to [`Backend::write`].

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use shoal_control::quota::Limits;
use shoal_network::room::Room;

use self::server::caller::Account;

mod backend;
pub mod docker_proxy;
pub mod error;
pub mod events;
pub mod listen;
mod local;
pub mod metrics;
mod name_generator;
pub mod render;
pub mod server;
mod shoal;
pub mod snapshot;
mod swarm;

mod logs;
mod system;

#[cfg(test)]
mod tests;

pub use backend::{
    Backend, Founding, GivenAddresses, Joining, LocalBackend, LogLines, LogsBackend, ProxyBackend, Reserved, Rotation,
    ShoalBackend, SnapshotBackend, SwarmBackend, SystemBackend,
};
pub use docker_proxy::Engine;
pub use error::{ApiError, read_refusal};
pub use events::Hub;
pub use metrics::Metrics;
pub use server::caller::FromPeer;
pub use shoal::volumes::peer_routes::COPY_HEADER;
pub use snapshot::{Snapshot, StatusReport, Want};

/// Upper bound on the bytes of a request's body; larger ones get status 413. Images are streamed and have no limit
/// here.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Requests in progress at once: all, those of one client on another machine or of one other node, and the part for
/// users of this machine. Further ones get status 503.
const REQUESTS: Limits = Limits { total: 512, each: 128, own: 128 };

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
    let routes = system::routes()
        .merge(swarm::routes())
        .merge(local::routes())
        .merge(shoal::routes(&api))
        .fallback(server::unsupported::fallback)
        .method_not_allowed_fallback(server::unsupported::fallback)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(api.clone());
    // The gate removes the version from the path, which has to happen before routing. So it wraps the whole router.
    Router::new().fallback_service(routes).layer(axum::middleware::from_fn_with_state(api, server::middleware::pass))
}

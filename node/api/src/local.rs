//! Docker's routes for the containers, images, volumes and networks of this node, served without Docker Engine.
//!
//! On a node that has a Docker Engine, the middleware sends clients' requests to [`crate::docker_proxy`] instead.

use axum::Router;
use axum::routing::{get, post};

use crate::Api;
use crate::server::body_limit;

pub(crate) mod containers;
mod disk_usage;
pub(crate) mod exec;
pub(crate) mod images;
mod networks;
pub(crate) mod prune;
pub(crate) mod registry;
pub(crate) mod volumes;

/// Returns the routes that a Docker Engine serves instead, on nodes that have one.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/auth", post(registry::log_in))
        .route("/distribution/{*image}", get(registry::distribution))
        .route("/system/df", get(disk_usage::show))
        .route("/images/prune", post(prune::images))
        .route("/containers/prune", post(prune::containers))
        .route("/build/prune", post(prune::build_cache))
        .route(
            "/containers/{id}/exec",
            body_limit::at_most(exec::BODY_BYTES_MAX, post(exec::create)),
        )
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route(
            "/volumes/{name}",
            get(volumes::inspect).delete(volumes::remove),
        )
        .merge(containers::routes())
        .merge(images::routes())
}

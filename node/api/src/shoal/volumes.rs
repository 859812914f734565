//! The routes below `/shoal/volumes` and `/shoal/moves`: volumes on any node, and moves between nodes.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{delete, get, post};
use shoal_protocol::spec::sent_files::ARCHIVE_BYTES_MAX;

use crate::Api;
use crate::local::images;
use crate::server::body_limit;

mod announcement;
mod cluster_routes;
mod move_coordinator;
mod move_plan;
pub(crate) mod peer_routes;
mod standby_routes;
mod switchover;

/// Upper bound on an archive of sent files. One that is packed in groups compresses less well.
const CONFLICTS_BODY_BYTES_MAX: usize = 2 * ARCHIVE_BYTES_MAX;

/// Returns the routes for volumes on any node, and `/shoal/images`, which accepts the same `?node=`.
pub(super) fn routes(api: &Api) -> Router<Api> {
    let on_named_node = Router::new()
        .route("/shoal/images", get(images::list))
        .route("/shoal/volumes/create", post(cluster_routes::create))
        .route("/shoal/volumes/{name}", delete(cluster_routes::remove))
        .route(
            "/shoal/volumes/{name}/archive",
            get(cluster_routes::archive)
                .post(cluster_routes::restore)
                .layer(DefaultBodyLimit::disable()),
        )
        .route("/shoal/volumes/{name}/clone", post(cluster_routes::clone))
        .route(
            "/shoal/volumes/{name}/conflicts",
            body_limit::at_most(CONFLICTS_BODY_BYTES_MAX, post(cluster_routes::conflicts)),
        )
        .route("/shoal/volumes/{name}/copy", post(cluster_routes::copy))
        .route(
            "/shoal/volumes/{name}/pause",
            get(standby_routes::estimate_pause),
        )
        .route_layer(axum::middleware::from_fn_with_state(
            api.clone(),
            cluster_routes::forward_to_node,
        ));

    Router::new()
        .merge(on_named_node)
        .route("/shoal/data", get(cluster_routes::known))
        .route("/shoal/volumes", get(cluster_routes::list))
        .route("/shoal/volumes/{name}/move", post(move_plan::move_volume))
        .route("/shoal/services/{name}/move", post(move_plan::move_service))
        .route(
            "/shoal/volumes/{name}/promote",
            post(standby_routes::promote),
        )
        .route("/shoal/standby/round", post(standby_routes::cycle))
        .route("/shoal/standby/flush", post(standby_routes::flush))
        .route("/shoal/moves/{ticket}/base", post(standby_routes::set_base))
        .route(
            "/shoal/moves/{ticket}/identity",
            post(standby_routes::identity),
        )
        .route("/shoal/volumes/{name}/flush", post(switchover::flush))
        .route("/shoal/volumes/{name}/offer", post(peer_routes::offer))
        .route(
            "/shoal/volumes/{name}/take",
            post(peer_routes::receive_volume),
        )
        .route("/shoal/moves/{ticket}/finish", post(peer_routes::finish))
        .route("/shoal/moves/{ticket}/files", post(peer_routes::files))
        .route("/shoal/moves/{ticket}/give", post(peer_routes::hand_over))
        .route("/shoal/moves/{ticket}/confirm", post(peer_routes::confirm))
        .route("/shoal/moves/{ticket}/decline", post(peer_routes::decline))
}

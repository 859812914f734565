//! Docker's Swarm routes: the cluster, and its nodes, services, tasks, networks, secrets and configs.

use axum::Router;
use axum::routing::{get, post};
use shoal_protocol::Kind;

use crate::Api;
use crate::server::body_limit;

pub(crate) mod cluster;
mod lookup;
mod networks;
pub(crate) mod nodes;
mod read_your_writes;
pub(crate) mod secrets_configs;
pub(crate) mod services;
mod tasks;

/// Returns the routes of the cluster and its objects.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/swarm", get(cluster::inspect))
        .route("/swarm/init", post(cluster::init))
        .route("/swarm/join", post(cluster::join))
        .route("/swarm/leave", post(cluster::leave))
        .route("/swarm/update", post(cluster::update))
        .route(
            "/swarm/unlock",
            body_limit::at_most(cluster::UNLOCK_BYTES_MAX, post(cluster::unlock)),
        )
        .route("/swarm/unlockkey", get(cluster::unlock_key))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/networks", get(networks::list))
        .route("/networks/create", post(networks::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{id}/connect", post(networks::connect))
        .route("/networks/{id}/disconnect", post(networks::disconnect))
        .route(
            "/networks/{id}",
            get(networks::inspect).delete(networks::remove),
        )
        .merge(services::routes())
        .merge(tasks::routes())
        .merge(secrets_configs::routes(Kind::Secret))
        .merge(secrets_configs::routes(Kind::Config))
}

//! The routes that shoal adds to Docker's API: `/shoal/*` and the web page.

use axum::Router;
use axum::routing::{get, post};
use shoal_identity::BACKUP_BYTES_MAX;
use shoal_release::PLAN_BYTES_MAX;

use crate::server::body_limit;
use crate::swarm::services::{release, resolve_image};
use crate::swarm::{nodes, secrets_configs};
use crate::{Api, logs};

pub(crate) mod built_images;
pub(crate) mod cluster_secret;
mod disks;
mod host_paths;
mod http_routes;
mod layers;
mod links;
pub(crate) mod network_check;
mod node_loss;
pub(crate) mod page;
mod plan;
mod recovery;
mod request_log;
pub(crate) mod service_images;
mod services;
mod stacks;
pub(crate) mod stats;
pub(crate) mod status;
mod upgrade;
pub(crate) mod volumes;

/// Returns the routes that Docker's API does not have.
pub(super) fn routes(api: &Api) -> Router<Api> {
    Router::new()
        .route("/", get(page::show))
        .route("/shoal/page", get(page::show_contents))
        .route("/shoal/page/log/{id}", get(page::show_log))
        .route("/shoal/paths", get(host_paths::list))
        .route(
            "/shoal/plan",
            body_limit::at_most(plan::BODY_BYTES_MAX, post(plan::review)),
        )
        .route(
            "/shoal/plan/nodes",
            body_limit::at_most(plan::BODY_BYTES_MAX, post(plan::choose_nodes)),
        )
        .route("/shoal/release/state", get(release::state))
        .route("/shoal/stacks/{name}", get(stacks::state))
        .route("/shoal/stacks/{name}/commands", post(stacks::begin))
        .route("/shoal/stacks/{name}/abandon", post(stacks::abandon))
        .route(
            "/shoal/stacks/{name}/releases",
            body_limit::at_most(
                PLAN_BYTES_MAX,
                get(stacks::list).post(stacks::submission::submit),
            ),
        )
        .route("/shoal/stacks/{name}/copies", post(stacks::report_copies))
        .route("/shoal/routes", get(http_routes::list))
        .route("/shoal/routes/ca", get(http_routes::private_root))
        .route("/shoal/routes/check", post(http_routes::check))
        .route("/shoal/routes/log", get(request_log::read))
        .route("/shoal/routes/renew", post(http_routes::renew))
        .route(
            "/shoal/secrets/{id}/compare",
            post(secrets_configs::compare),
        )
        .route("/shoal/status", get(status::status))
        .route("/shoal/status/if-lost", get(node_loss::if_lost))
        .route("/shoal/inventory", get(node_loss::inventory))
        .route(
            "/shoal/cluster-secret",
            get(cluster_secret::show).post(cluster_secret::rotate),
        )
        .route("/shoal/manifests/{digest}", get(layers::manifests))
        .route("/shoal/disks", get(disks::list))
        .route("/shoal/links", get(links::list))
        .route("/shoal/networks/check", get(network_check::check))
        .route("/shoal/stats", get(stats::list))
        .route("/shoal/layers/{digest}", get(layers::layer))
        .route("/shoal/images/distribute", post(built_images::distribute))
        .route("/tasks/{id}/image", get(built_images::of_task))
        .route("/shoal/tagged", get(resolve_image::tagged))
        .route("/shoal/services/{name}/image", get(resolve_image::changed))
        .route(
            "/shoal/services/{name}/distribution",
            get(service_images::distribution),
        )
        .route("/shoal/services/{name}/pull", post(service_images::pull))
        .route("/shoal/services/{name}/logs", get(logs::archive::read))
        .route("/shoal/services/{name}/run", post(services::run))
        .route(
            "/shoal/services/{name}/rebalance",
            get(services::rebalance_status).post(services::rebalance),
        )
        .route("/shoal/problems", get(status::local_problems))
        .route("/shoal/alerts/test", post(status::test_alert))
        .route("/shoal/self/{what}", post(nodes::drain_or_resume_peer))
        .route("/shoal/upgrade", get(upgrade::show).post(upgrade::finish))
        .route("/shoal/recover", post(recovery::recover))
        .route("/shoal/backup", post(recovery::backup))
        .route(
            "/shoal/restore",
            body_limit::at_most(BACKUP_BYTES_MAX, post(recovery::restore)),
        )
        .merge(volumes::routes(api))
}

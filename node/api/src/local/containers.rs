//! The routes below `/containers`, and the lookup of a container by name or ID.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use serde::Deserialize;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::container_manager::ContainerManager;
use shoal_containers::driver::inventory::ContainerInfo;

use crate::{Api, ApiError};

pub(crate) mod attach;
mod create;
pub(crate) mod files;
mod inspect;
pub(crate) mod list;
mod pause;
mod remove;
pub(crate) mod request;
mod start;
mod stats;
mod stop;
mod update;
mod wait;

/// Returns the routes of containers.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/containers/json", get(list::list))
        .route("/containers/create", post(create::create))
        .route("/containers/{id}", delete(remove::remove))
        .route("/containers/{id}/json", get(inspect::inspect))
        .route("/containers/{id}/logs", get(inspect::logs))
        .route("/containers/{id}/start", post(start::start))
        .route("/containers/{id}/stop", post(stop::stop))
        .route("/containers/{id}/kill", post(stop::kill))
        .route("/containers/{id}/restart", post(stop::restart))
        .route("/containers/{id}/wait", post(wait::wait))
        .route("/containers/{id}/pause", post(pause::pause))
        .route("/containers/{id}/unpause", post(pause::unpause))
        .route("/containers/{id}/update", post(update::update))
        .route("/containers/{id}/rename", post(update::rename))
        .route("/containers/{id}/attach", post(attach::attach))
        .route("/containers/{id}/resize", post(attach::resize))
        .route(
            "/containers/{id}/archive",
            get(files::archive).put(files::archive),
        )
        .route("/containers/{id}/changes", get(files::changes))
        .route("/containers/{id}/export", get(files::export))
        .route("/containers/{id}/stats", get(stats::stats))
        .route("/containers/{id}/top", get(stats::top))
}

/// Finds a container by its full ID, its full name, its task's short ID or an unambiguous prefix of its ID, in this
/// order. The task's short ID is the default host name, by which applications look up their own container.
pub(crate) fn find(
    mut containers: Vec<ContainerInfo>,
    name_or_id: &str,
) -> Result<ContainerInfo, ApiError> {
    let index = match exact_position(&containers, name_or_id) {
        Some(index) => index,
        None => prefix_position(&containers, name_or_id)?,
    };
    Ok(containers.swap_remove(index))
}

fn exact_position(containers: &[ContainerInfo], name_or_id: &str) -> Option<usize> {
    let name = name_or_id.trim_prefix('/');
    containers
        .iter()
        .position(|container| container.id == name_or_id)
        .or_else(|| {
            containers
                .iter()
                .position(|container| container.plan.name == name)
        })
        .or_else(|| {
            containers
                .iter()
                .position(|container| container.plan.task.short() == name_or_id)
        })
}

/// Returns the position of the only container whose ID starts with `prefix`.
fn prefix_position(containers: &[ContainerInfo], prefix: &str) -> Result<usize, ApiError> {
    let mut matching = containers
        .iter()
        .enumerate()
        .filter(|(_, container)| !prefix.is_empty() && container.id.starts_with(prefix));

    match (matching.next(), matching.next()) {
        (Some((index, _)), None) => Ok(index),
        (Some(_), Some(_)) => Err(ApiError::invalid(format!(
            "Multiple IDs found with provided prefix: {prefix}"
        ))),
        (None, _) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("No such container: {prefix}"),
        )),
    }
}

/// Returns the error for an operation that is not allowed on the container of a task, which its service manages.
pub(crate) fn managed_by_service(container: &ContainerInfo, verb: &str) -> ApiError {
    let name = &container.plan.name;
    let service = &container.plan.service_name;
    let text = format!(
        "cannot {verb} the container {name}: it belongs to the service {service}; update the service instead"
    );
    ApiError::new(StatusCode::CONFLICT, text)
}

#[derive(Debug, Deserialize)]
pub(crate) struct NameQuery {
    #[serde(default)]
    name: String,
}

impl Api {
    /// Looks up a container of this node, as [`find`] does.
    pub(crate) async fn container(&self, name: &str) -> Result<ContainerInfo, ApiError> {
        let inventory = self.backend.inventory().await?;
        find(inventory.containers(false).await?, name)
    }

    pub(crate) async fn container_manager(&self) -> Result<Arc<dyn ContainerManager>, ApiError> {
        match self.backend.container_manager().await {
            Err(error) if error.is_not_in_cluster() => Err(ApiError::unavailable(
                "without Docker Engine a node runs containers only in a cluster: run 'shoal init', or join one",
            )),
            result => result,
        }
    }

    /// Calls the container manager in a spawned task, so that a client's disconnect does not cancel the call.
    pub(crate) async fn run_detached<T, F>(
        &self,
        call: impl FnOnce(Arc<dyn ContainerManager>) -> F,
    ) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, DriverError>> + Send + 'static,
    {
        let manager = self.container_manager().await?;
        let result = tokio::spawn(call(manager))
            .await
            .map_err(|error| ApiError::internal(error.to_string()))?;
        Ok(result?)
    }
}

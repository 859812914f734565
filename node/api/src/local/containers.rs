//! The routes below `/containers`, and the lookup of a container by name or ID.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use serde::Deserialize;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ContainerInfo;
use shoal_containers::driver::keeper::Keeper;

use crate::{Api, ApiError};

pub(crate) mod attach;
pub(crate) mod create;
pub(crate) mod files;
pub(crate) mod inspect;
pub(crate) mod list;
pub(crate) mod pause;
pub(crate) mod remove;
pub(crate) mod request;
pub(crate) mod start;
pub(crate) mod stats;
pub(crate) mod stop;
pub(crate) mod update;
pub(crate) mod wait;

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
        .route("/containers/{id}/archive", get(files::of_container).put(files::of_container))
        .route("/containers/{id}/changes", get(files::changes))
        .route("/containers/{id}/export", get(files::export))
        .route("/containers/{id}/stats", get(stats::of_container))
        .route("/containers/{id}/top", get(stats::top))
}

/// Finds a container by its full ID, its full name, its task's short ID or an unambiguous prefix of its ID, in this
/// order. The third is its default host name, by which programs ask for their own container.
pub(crate) fn find(containers: Vec<ContainerInfo>, wanted: &str) -> Result<ContainerInfo, ApiError> {
    let name = wanted.strip_prefix('/').unwrap_or(wanted);
    let exact = containers.iter().position(|container| container.id == wanted);
    let named = exact.or_else(|| containers.iter().position(|container| container.plan.name == name));
    let named = named.or_else(|| containers.iter().position(|container| container.plan.task.short() == wanted));
    let mut begun =
        containers.iter().enumerate().filter(|(_, found)| !wanted.is_empty() && found.id.starts_with(wanted));
    let place = match (named, begun.next(), begun.next()) {
        (Some(place), ..) | (None, Some((place, _)), None) => place,
        (None, Some(_), Some(_)) => {
            return Err(ApiError::invalid(format!("Multiple IDs found with provided prefix: {wanted}")));
        }
        (None, None, _) => {
            return Err(ApiError::new(axum::http::StatusCode::NOT_FOUND, format!("No such container: {wanted}")));
        }
    };
    let mut containers = containers;
    Ok(containers.swap_remove(place))
}

/// Returns the error for something that only a service decides for the container of its task.
pub(crate) fn of_task(container: &ContainerInfo, verb: &str) -> ApiError {
    let name = &container.plan.name;
    let service = &container.plan.service_name;
    let text = format!("cannot {verb} the container {name}: it belongs to the service {service}, so update that");
    ApiError::new(StatusCode::CONFLICT, text)
}

#[derive(Debug, Deserialize)]
pub(crate) struct NameQuery {
    #[serde(default)]
    name: String,
}

impl Api {
    /// Returns the one container of this node that `name` means.
    pub(crate) async fn container(&self, name: &str) -> Result<ContainerInfo, ApiError> {
        find(self.backend.inventory().await?.containers(false).await?, name)
    }

    pub(crate) async fn keeper(&self) -> Result<Arc<dyn Keeper>, ApiError> {
        let text = "without Docker Engine a node runs containers only in a cluster: run 'shoal init', or join one";
        let keeper = self.backend.container_manager().await;
        keeper.map_err(|error| if error == ApiError::not_in_cluster() { ApiError::unavailable(text) } else { error })
    }

    /// Makes a call of the keeper, which goes on if the client does not wait.
    pub(crate) async fn keep<T, F>(&self, call: impl FnOnce(Arc<dyn Keeper>) -> F) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, DriverError>> + Send + 'static,
    {
        let done = tokio::spawn(call(self.keeper().await?)).await;
        Ok(done.map_err(|error| ApiError::internal(error.to_string()))??)
    }
}

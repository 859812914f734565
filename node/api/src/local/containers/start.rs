//! `docker run`, `create`, `start`, `pause`, `update` and `rename`, where no Docker Engine answers them. Source: Docker
//! Engine API v1.50.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_containers::driver::keeper::Keeper;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::{Kind, TaskId};

use super::list;
use super::request::{self, Wished};
use crate::swarm::lookup;
use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(crate) struct NameQuery {
    #[serde(default)]
    name: String,
}

/// `POST /containers/create`.
pub(crate) async fn create(
    State(api): State<Api>,
    Query(query): Query<NameQuery>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let wished = Wished::read(&body)?;
    let name = if query.name.is_empty() { lookup::made_up(rand::random()) } else { request::name(&query.name)? };
    let id = hex::encode(rand::random::<[u8; 32]>());
    let named = wished.networks()?;
    api.keeper().await?;
    let image = api.backend.inventory().await?.image(wished.image()).await?;
    let mut new = wished.container(id.clone(), name, &named, &image.config, api.inherited(&wished).await?)?;
    let (endpoints, reserved) = api.places(&named.networks).await?;
    new.endpoints = endpoints;
    let created = api.keep(|keeper| async move { keeper.create(new).await }).await;
    api.release_unless(created, reserved).await?;
    Ok((StatusCode::CREATED, Json(json!({"Id": id, "Warnings": wished.warnings()}))))
}

/// `POST /containers/{id}/start`.
pub(crate) async fn start(State(api): State<Api>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    if container.is_paused {
        return Err(ApiError::new(StatusCode::CONFLICT, "cannot start a paused container, try unpause instead"));
    }
    if matches!(container.state, ContainerState::Running { .. }) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let standing = container.standing.as_ref().ok_or_else(|| of_task(&container, "start"))?;
    for (place, _) in container.plan.attachments.iter().zip(&standing.endpoints).filter(|(_, own)| !own.is_local) {
        let network = api.object(Kind::Network, &place.network.to_string()).await;
        network.map_err(|error| ApiError { message: format!("network {}: {}", place.name, error.message), ..error })?;
    }
    let has_started = api.keep(|keeper| async move { keeper.start(container.plan.task).await }).await?;
    Ok(if has_started { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED })
}

/// `POST /containers/{id}/pause`.
pub(crate) async fn pause(State(api): State<Api>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    api.pause(&api.container(&name).await?, true).await.map(|()| StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`.
pub(crate) async fn unpause(State(api): State<Api>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    api.pause(&api.container(&name).await?, false).await.map(|()| StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/update`.
pub(crate) async fn update(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Json<Value>, ApiError> {
    let container = api.container(&name).await?;
    let (update, warnings) = request::read_update(&body)?;
    container.standing.as_ref().ok_or_else(|| of_task(&container, "update"))?;
    api.keep(|keeper| async move { keeper.update(container.plan.task, update).await }).await?;
    Ok(Json(json!({"Warnings": warnings})))
}

/// `POST /containers/{id}/rename`.
pub(crate) async fn rename(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<NameQuery>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    let name = request::name(&query.name)?;
    container.standing.as_ref().ok_or_else(|| of_task(&container, "rename"))?;
    if name == container.plan.name {
        return Err(ApiError::invalid("Renaming a container with the same name as its current name"));
    }
    api.keep(|keeper| async move { keeper.rename(container.plan.task, &name).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the error for something that only a service decides for the container of its task.
pub(crate) fn of_task(container: &ContainerInfo, verb: &str) -> ApiError {
    let name = &container.plan.name;
    let service = &container.plan.service_name;
    let text = format!("cannot {verb} the container {name}: it belongs to the service {service}, so update that");
    ApiError::new(StatusCode::CONFLICT, text)
}

impl Api {
    /// Returns the one container of this node that `name` means.
    pub(crate) async fn container(&self, name: &str) -> Result<ContainerInfo, ApiError> {
        list::find(self.backend.inventory().await?.containers(false).await?, name)
    }

    /// Removes a standalone container: with `force` also a running one, with `volumes` also its anonymous volumes.
    pub(crate) async fn remove_standalone(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), ApiError> {
        if self.backend.keeper().await.is_err_and(|error| error == ApiError::not_in_cluster()) {
            return Ok(self.backend.inventory().await?.remove_left(task, volumes).await?);
        }
        self.keep(|keeper| async move { keeper.remove(task, force, volumes).await }).await
    }

    /// Pauses a container, or lets it go on.
    pub(crate) async fn pause(&self, container: &ContainerInfo, is_paused: bool) -> Result<(), ApiError> {
        let task = container.plan.task;
        match container.standing {
            Some(_) => self.keep(|keeper| async move { keeper.pause(task, is_paused).await }).await,
            None => Ok(self.backend.inventory().await?.pause(task, is_paused).await?),
        }
    }

    pub(crate) async fn keeper(&self) -> Result<Arc<dyn Keeper>, ApiError> {
        let text = "without Docker Engine a node runs containers only in a cluster: run 'shoal init', or join one";
        let keeper = self.backend.keeper().await;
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

    /// Returns the mounts that a new container gets from others.
    async fn inherited(&self, wished: &Wished) -> Result<Vec<Mount>, ApiError> {
        let mut mounts = Vec::new();
        for (name, reads_only) in wished.volumes_from() {
            let other = self.container(name).await?;
            // The mounts of a task include its secrets, and volumes that go with it.
            other.standing.as_ref().ok_or_else(|| of_task(&other, "take the volumes of"))?;
            let shared = other.plan.spec.mounts.into_iter().filter(|mount| mount.kind != MountKind::Tmpfs);
            mounts.extend(shared.map(|mount| Mount { read_only: mount.read_only || reads_only, ..mount }));
        }
        Ok(mounts)
    }
}

//! `docker pause` and `docker unpause`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use shoal_containers::driver::inventory::ContainerInfo;

use crate::{Api, ApiError};

/// `POST /containers/{id}/pause`.
pub(crate) async fn pause(State(api): State<Api>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    api.pause(&api.container(&name).await?, true).await.map(|()| StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`.
pub(crate) async fn unpause(State(api): State<Api>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    api.pause(&api.container(&name).await?, false).await.map(|()| StatusCode::NO_CONTENT)
}

impl Api {
    /// Pauses a container, or lets it go on.
    pub(crate) async fn pause(&self, container: &ContainerInfo, is_paused: bool) -> Result<(), ApiError> {
        let task = container.plan.task;
        match container.standing {
            Some(_) => self.keep(|keeper| async move { keeper.pause(task, is_paused).await }).await,
            None => Ok(self.backend.inventory().await?.pause(task, is_paused).await?),
        }
    }
}

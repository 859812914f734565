//! `docker pause` and `docker unpause`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use shoal_containers::driver::inventory::ContainerInfo;

use crate::{Api, ApiError};

/// `POST /containers/{id}/pause`.
pub(super) async fn pause(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.set_paused(&api.container(&name).await?, true)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`.
pub(super) async fn unpause(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.set_paused(&api.container(&name).await?, false)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

impl Api {
    /// Pauses or unpauses a container.
    pub(crate) async fn set_paused(
        &self,
        container: &ContainerInfo,
        is_paused: bool,
    ) -> Result<(), ApiError> {
        let task = container.plan.task;
        match container.standalone {
            Some(_) => {
                self.run_detached(|manager| async move { manager.pause(task, is_paused).await })
                    .await
            }
            None => Ok(self
                .backend
                .inventory()
                .await?
                .pause(task, is_paused)
                .await?),
        }
    }
}

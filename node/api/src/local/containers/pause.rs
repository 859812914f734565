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
    let container = api.container(&name).await?;
    api.set_paused(&container, true).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`.
pub(super) async fn unpause(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    api.set_paused(&container, false).await?;
    Ok(StatusCode::NO_CONTENT)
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
            None => {
                let inventory = self.backend.inventory().await?;
                Ok(inventory.pause(task, is_paused).await?)
            }
        }
    }
}

//! `docker start`: starts a standalone container. Source: Docker Engine API v1.50, `ContainerStart`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use shoal_containers::driver::inventory::ContainerState;
use shoal_protocol::Kind;

use super::managed_by_service;
use crate::{Api, ApiError};

/// `POST /containers/{id}/start`.
pub(super) async fn start(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    if container.is_paused {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "cannot start a paused container, try unpause instead",
        ));
    }
    if matches!(container.state, ContainerState::Running { .. }) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let Some(standalone) = &container.standalone else {
        return Err(managed_by_service(&container, "start"));
    };

    // Check that its overlay networks still exist.
    for (attachment, endpoint) in container.plan.attachments.iter().zip(&standalone.endpoints) {
        if endpoint.is_local {
            continue;
        }
        let id = attachment.network.to_string();
        api.object(Kind::Network, &id)
            .await
            .map_err(|error| ApiError {
                message: format!("network {}: {}", attachment.name, error.message),
                ..error
            })?;
    }

    let has_started = api
        .run_detached(|manager| async move { manager.start(container.plan.task).await })
        .await?;
    Ok(if has_started {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::NOT_MODIFIED
    })
}

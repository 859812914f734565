//! `docker run`, `create`, `start`, `pause`, `update` and `rename`, where no Docker Engine answers them. Source: Docker
//! Engine API v1.50.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use shoal_containers::driver::inventory::ContainerState;
use shoal_protocol::Kind;

use super::of_task;
use crate::{Api, ApiError};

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

//! `docker update` and `docker rename`, for standalone containers.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::{NameQuery, managed_by_service, request};
use crate::{Api, ApiError};

/// `POST /containers/{id}/update`.
pub(super) async fn update(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Json<Value>, ApiError> {
    let container = api.container(&name).await?;
    let (update, warnings) = request::parse_update(&body)?;
    if container.standalone.is_none() {
        return Err(managed_by_service(&container, "update"));
    }

    api.run_detached(|manager| async move { manager.update(container.plan.task, update).await })
        .await?;
    Ok(Json(json!({"Warnings": warnings})))
}

/// `POST /containers/{id}/rename`.
pub(super) async fn rename(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<NameQuery>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    let name = request::validate_name(&query.name)?;
    if container.standalone.is_none() {
        return Err(managed_by_service(&container, "rename"));
    }
    if name == container.plan.name {
        return Err(ApiError::invalid(
            "Renaming a container with the same name as its current name",
        ));
    }

    api.run_detached(|manager| async move { manager.rename(container.plan.task, &name).await })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

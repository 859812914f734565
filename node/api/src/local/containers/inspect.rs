//! `docker inspect` and `docker logs`, for one container.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use serde::Deserialize;
use serde_json::Value;

use super::find;
use crate::logs::{self, LogsQuery};
use crate::server::query::is_true;
use crate::{Api, ApiError, render};

#[derive(Debug, Deserialize)]
pub(super) struct InspectQuery {
    size: Option<String>,
}

/// `GET /containers/{id}/json`.
pub(super) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<InspectQuery>,
) -> Result<Json<Value>, ApiError> {
    let with_size = is_true(query.size.as_deref());
    let inventory = api.backend.inventory().await?;
    let container = find(inventory.containers(with_size).await?, &name)?;
    Ok(Json(render::container(&container)))
}

/// `GET /containers/{id}/logs`.
pub(super) async fn logs(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<LogsQuery>,
) -> Result<Response, ApiError> {
    let inventory = api.backend.inventory().await?;
    let container = find(inventory.containers(false).await?, &name)?;
    logs::container_logs(&api, container.plan.task, container.plan.spec.tty, &query).await
}

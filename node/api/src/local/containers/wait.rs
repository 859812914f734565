//! `docker wait`: responds with the exit code once a container has exited.

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde::Deserialize;
use serde_json::json;
use shoal_containers::driver::container_manager::WaitCondition;
use shoal_containers::driver::inventory::ContainerState;

use crate::local::containers;
use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(super) struct WaitQuery {
    #[serde(default)]
    condition: String,
}

/// `POST /containers/{id}/wait`. The headers are sent at once, the body when the condition is met.
pub(super) async fn wait(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<WaitQuery>,
) -> Result<Response, ApiError> {
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let condition = match &*query.condition {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => return Err(ApiError::invalid(format!("invalid condition: \"{other}\""))),
    };

    // The container of a task never restarts, so after its exit `next-exit` waits for its removal.
    let has_exited = matches!(container.state, ContainerState::Exited { .. });
    let until_removed =
        condition == WaitCondition::Removed || (condition == WaitCondition::NextExit && has_exited);
    let task = container.plan.task;
    let waiting = match container.standalone {
        Some(_) => {
            let manager = api.container_manager().await?;
            manager.wait(task, condition)?.map(Ok).boxed()
        }
        None => async move { inventory.wait(task, until_removed).await }.boxed(),
    };

    let body = futures::stream::once(async move {
        let response = match waiting.await {
            Ok(exit) => json!({"StatusCode": exit.code, "Error": null}),
            Err(error) => json!({"StatusCode": -1, "Error": {"Message": error.to_string()}}),
        };
        Ok::<_, !>(format!("{response}\n"))
    });
    let headers = [(header::CONTENT_TYPE, "application/json")];
    Ok((headers, Body::from_stream(body)).into_response())
}

//! `docker wait`: responds with the exit code once a container has exited.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde::Deserialize;
use serde_json::json;
use shoal_containers::driver::inventory::ContainerState;
use shoal_containers::driver::keeper::Condition;

use crate::local::containers;
use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(crate) struct WaitQuery {
    #[serde(default)]
    condition: String,
}

/// `POST /containers/{id}/wait`. The answer begins at once, and its body comes when the container has ended.
pub(crate) async fn wait(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<WaitQuery>,
) -> Result<Response, ApiError> {
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let condition = match &*query.condition {
        "" | "not-running" => Condition::NotRunning,
        "next-exit" => Condition::NextExit,
        "removed" => Condition::Removed,
        other => return Err(ApiError::invalid(format!("invalid condition: \"{other}\""))),
    };
    // A task's container ends once.
    let has_ended = matches!(container.state, ContainerState::Exited { .. });
    let task = container.plan.task;
    let is_removed = condition == Condition::Removed || condition == Condition::NextExit && has_ended;
    let waiting = match container.standing {
        Some(_) => api.keeper().await?.wait(task, condition)?.map(Ok).boxed(),
        None => async move { inventory.wait(task, is_removed).await }.boxed(),
    };
    let ended = async move {
        let answer = match waiting.await {
            Ok(exit) => json!({"StatusCode": exit.code, "Error": null}),
            Err(error) => json!({"StatusCode": -1, "Error": {"Message": error.to_string()}}),
        };
        Ok::<_, Infallible>(format!("{answer}\n"))
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(futures::stream::once(ended))).into_response())
}

//! `docker kill`, `stop`, `wait` and `rm` for the containers of this node's tasks, where no Docker Engine answers them.
//! As with Docker Swarm, the task ends with its container, and its service starts another one.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ContainerState;

use crate::query::is_on;
use crate::{Api, ApiError, containers};

#[derive(Debug, Deserialize)]
pub(super) struct SignalQuery {
    signal: Option<String>,
    /// Seconds until SIGKILL; a negative number means never.
    t: Option<String>,
}

impl SignalQuery {
    fn signal(&self) -> Option<&str> {
        self.signal.as_deref().filter(|signal| !signal.is_empty())
    }

    fn grace(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.t.as_deref().filter(|text| !text.is_empty()) else { return Ok(None) };
        let seconds: i64 = text.parse().map_err(|_| ApiError::invalid(format!("t is no number of seconds: {text}")))?;
        Ok(Some(u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs)))
    }
}

/// `POST /containers/{id}/kill`.
pub(super) async fn kill(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let sent = inventory.signal(container.plan.task, query.signal().unwrap_or("KILL")).await;
    sent.map(|()| StatusCode::NO_CONTENT).map_err(|error| {
        let ApiError { status, message } = error.into();
        ApiError::new(status, format!("cannot kill container: {name}: {message}"))
    })
}

/// `POST /containers/{id}/stop`.
pub(super) async fn stop(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let (inventory, grace) = (api.backend.inventory().await?, query.grace()?);
    let container = containers::find(inventory.containers(false).await?, &name)?;
    if !matches!(container.state, ContainerState::Running { .. }) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    inventory.end(container.plan.task, query.signal(), grace).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Debug, Deserialize)]
pub(super) struct WaitQuery {
    #[serde(default)]
    condition: String,
}

/// `POST /containers/{id}/wait`. The answer begins at once, and its body comes when the container has ended.
pub(super) async fn wait(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<WaitQuery>,
) -> Result<Response, ApiError> {
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let is_removed = match &*query.condition {
        "" | "not-running" => false,
        // A task's container ends once.
        "next-exit" => matches!(container.state, ContainerState::Exited { .. }),
        "removed" => true,
        other => return Err(ApiError::invalid(format!("invalid condition: \"{other}\""))),
    };
    let ended = async move {
        let answer = match inventory.wait(container.plan.task, is_removed).await {
            Ok(exit) => json!({"StatusCode": exit.code, "Error": null}),
            Err(error) => json!({"StatusCode": -1, "Error": {"Message": error.to_string()}}),
        };
        Ok::<_, Infallible>(format!("{answer}\n"))
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(futures::stream::once(ended))).into_response())
}

#[derive(Debug, Deserialize)]
pub(super) struct RemoveQuery {
    force: Option<String>,
    link: Option<String>,
}

/// `DELETE /containers/{id}`. Unnamed volumes go with their container in any case.
pub(super) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    if is_on(query.link.as_deref()) {
        return Err(ApiError::invalid("containers of tasks have no links"));
    }
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let refused = |why: &str| {
        let text = format!("cannot remove container \"/{}\": {why}", container.plan.name);
        Err(ApiError::new(StatusCode::CONFLICT, text))
    };
    match container.state {
        ContainerState::Created => return refused("its task is about to start: scale or remove its service"),
        ContainerState::Running { .. } if !is_on(query.force.as_deref()) => {
            return refused("container is running: stop the container before removing or force remove");
        }
        ContainerState::Running { .. } => match inventory.signal(container.plan.task, "KILL").await {
            // It may have ended by itself meanwhile.
            Ok(()) | Err(DriverError::Refused(_) | DriverError::NoSuchTask(_)) => {}
            Err(error) => return Err(error.into()),
        },
        ContainerState::Exited { .. } => {}
    }
    api.backend.remove_container(container.plan.task).await?;
    Ok(StatusCode::NO_CONTENT)
}

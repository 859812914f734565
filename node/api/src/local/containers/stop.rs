//! `docker kill`, `stop`, `restart`, `wait` and `rm`, where no Docker Engine answers them. As with Docker Swarm, a task
//! ends with its container, and its service starts another one.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde::Deserialize;
use serde_json::json;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ContainerState;
use shoal_containers::driver::keeper::{Condition, Stopping};

use super::{list, start};
use crate::server::query::is_on;
use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(crate) struct SignalQuery {
    signal: Option<String>,
    /// Seconds until SIGKILL; a negative number means never.
    t: Option<String>,
}

impl SignalQuery {
    fn signal(&self) -> Option<&str> {
        self.signal.as_deref().filter(|signal| !signal.is_empty())
    }

    fn stopping(&self) -> Result<Stopping, ApiError> {
        let read = |text: &str| {
            let seconds: i64 =
                text.parse().map_err(|_| ApiError::invalid(format!("t is no number of seconds: {text}")))?;
            Ok::<_, ApiError>(u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs))
        };
        let grace = self.t.as_deref().filter(|text| !text.is_empty()).map(read).transpose()?;
        Ok(Stopping { signal: self.signal().map(str::to_owned), grace })
    }
}

/// `POST /containers/{id}/kill`.
pub(crate) async fn kill(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    let task = container.plan.task;
    let signal = query.signal().unwrap_or("KILL").to_owned();
    let sent = match container.standing {
        Some(_) => api.keep(|keeper| async move { keeper.kill(task, &signal).await }).await,
        None => api.backend.inventory().await?.signal(task, &signal).await.map_err(ApiError::from),
    };
    let named =
        |error: ApiError| ApiError { message: format!("cannot kill container: {name}: {}", error.message), ..error };
    sent.map(|()| StatusCode::NO_CONTENT).map_err(named)
}

/// `POST /containers/{id}/stop`.
pub(crate) async fn stop(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let how = query.stopping()?;
    let container = api.container(&name).await?;
    let task = container.plan.task;
    let runs = matches!(container.state, ContainerState::Running { .. });
    let has_stopped = match container.standing {
        Some(_) => api.keep(|keeper| async move { keeper.stop(task, &how).await }).await?,
        None if runs => {
            api.backend.inventory().await?.end(task, how.signal.as_deref(), how.grace).await.map(|()| true)?
        }
        None => false,
    };
    Ok(if has_stopped { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED })
}

/// `POST /containers/{id}/restart`.
pub(crate) async fn restart(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let how = query.stopping()?;
    let container = api.container(&name).await?;
    container.standing.as_ref().ok_or_else(|| start::of_task(&container, "restart"))?;
    api.keep(|keeper| async move { keeper.restart(container.plan.task, &how).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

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
    let container = list::find(inventory.containers(false).await?, &name)?;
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

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveQuery {
    force: Option<String>,
    link: Option<String>,
    /// Asks to remove anonymous volumes too.
    v: Option<String>,
}

/// `DELETE /containers/{id}`. The unnamed volumes of a task go with its container in any case.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    if is_on(query.link.as_deref()) {
        return Err(ApiError::invalid("a link goes with its container"));
    }
    let inventory = api.backend.inventory().await?;
    let container = list::find(inventory.containers(false).await?, &name)?;
    if container.standing.is_some() {
        let [force, volumes] = [query.force, query.v].map(|value| is_on(value.as_deref()));
        api.remove_standalone(container.plan.task, force, volumes).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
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

//! `docker kill`, `stop`, `restart`, `wait` and `rm`, where no Docker Engine answers them. As with Docker Swarm, a task
//! ends with its container, and its service starts another one.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use futures::FutureExt;
use serde::Deserialize;
use shoal_containers::driver::inventory::ContainerState;
use shoal_containers::driver::keeper::Stopping;

use crate::local::containers;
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
    container.standing.as_ref().ok_or_else(|| containers::of_task(&container, "restart"))?;
    api.keep(|keeper| async move { keeper.restart(container.plan.task, &how).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

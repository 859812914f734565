//! `docker stop`, `kill` and `restart`. As with Docker Swarm, a task ends with its container, and its service starts
//! another one.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::container_manager::StopOptions;
use shoal_containers::driver::inventory::ContainerState;

use crate::local::containers;
use crate::{Api, ApiError};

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

    fn stop_options(&self) -> Result<StopOptions, ApiError> {
        let timeout = match self.t.as_deref() {
            None | Some("") => None,
            Some(text) => Some(parse_timeout(text)?),
        };
        Ok(StopOptions {
            signal: self.signal().map(str::to_owned),
            timeout,
        })
    }
}

/// Parses a number of seconds. A negative one yields [`Duration::MAX`].
fn parse_timeout(text: &str) -> Result<Duration, ApiError> {
    let seconds: i64 = text.parse().map_err(|_| {
        ApiError::invalid(format!(
            "invalid value for t: {text}; expected a number of seconds"
        ))
    })?;
    Ok(u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs))
}

/// `POST /containers/{id}/kill`.
pub(super) async fn kill(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let container = api.container(&name).await?;
    let task = container.plan.task;
    let signal = query.signal().unwrap_or("KILL").to_owned();

    let result = match container.standalone {
        Some(_) => {
            api.run_detached(|manager| async move { manager.kill(task, &signal).await })
                .await
        }
        None => {
            let inventory = api.backend.inventory().await?;
            inventory
                .signal(task, &signal)
                .await
                .map_err(ApiError::from)
        }
    };

    result.map_err(|error| ApiError {
        message: format!("cannot kill container: {name}: {}", error.message),
        ..error
    })?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/stop`.
pub(super) async fn stop(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let options = query.stop_options()?;
    let container = api.container(&name).await?;
    let task = container.plan.task;
    let is_running = matches!(container.state, ContainerState::Running { .. });

    let has_stopped = match container.standalone {
        Some(_) => {
            api.run_detached(|manager| async move { manager.stop(task, &options).await })
                .await?
        }
        None if is_running => {
            let inventory = api.backend.inventory().await?;
            inventory
                .stop(task, options.signal.as_deref(), options.timeout)
                .await?;
            true
        }
        None => false,
    };

    Ok(if has_stopped {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::NOT_MODIFIED
    })
}

/// `POST /containers/{id}/restart`.
pub(super) async fn restart(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    let options = query.stop_options()?;
    let container = api.container(&name).await?;
    if container.standalone.is_none() {
        return Err(containers::managed_by_service(&container, "restart"));
    }

    api.run_detached(|manager| async move { manager.restart(container.plan.task, &options).await })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

//! Resource usage of containers: `docker stats` and `docker top` where no engine answers them, and `GET /shoal/stats`
//! for the tasks of all nodes.

use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_containers::driver::Processes;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_protocol::TaskId;
use shoal_protocol::docker_api::ContainerStats;
use tokio::time::sleep;

use crate::local::containers;
use crate::server::query::is_on;
use crate::{Api, ApiError, render};

/// Interval between two measurements of a container, as with Docker.
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct StatsQuery {
    stream: Option<String>,
    one_shot: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct TopQuery {
    ps_args: Option<String>,
}

/// `GET /containers/{id}/stats`.
pub(crate) async fn of_container(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<StatsQuery>,
) -> Result<Response, ApiError> {
    let container = containers::find(api.backend.inventory().await?.containers(false).await?, &name)?;
    if !is_running(&container) {
        let name = format!("/{}", container.plan.name);
        let never = render::NEVER.to_owned();
        let nothing =
            ContainerStats { name, id: container.id, read: never.clone(), preread: never, ..Default::default() };
        return Ok(Json(nothing).into_response());
    }
    let mut looks = Looks { api, task: container.plan.task, before: None };
    let is_followed = query.stream.is_none_or(|stream| is_on(Some(&stream)));
    if !is_followed {
        if !is_on(query.one_shot.as_deref()) {
            looks.sample().await?;
            sleep(LOOK_EVERY).await;
        }
        return Ok(Json(looks.sample().await?).into_response());
    }
    let first = looks.sample().await?;
    let later = stream::unfold((looks, Some(first)), |(mut looks, first)| async move {
        let stats = match first {
            Some(first) => first,
            None => {
                sleep(LOOK_EVERY).await;
                looks.sample().await.ok()? // the container has ended
            }
        };
        let line = serde_json::to_string(&stats).map(|line| line + "\n").map_err(io::Error::from);
        Some((line, (looks, None)))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(later)).into_response())
}

/// `GET /containers/{id}/top`.
pub(crate) async fn top(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<TopQuery>,
) -> Result<Json<Processes>, ApiError> {
    let container = containers::find(api.backend.inventory().await?.containers(false).await?, &name)?;
    if !is_running(&container) {
        return Err(ApiError::new(StatusCode::CONFLICT, format!("Container {} is not running", container.id)));
    }
    Ok(Json(api.backend.processes(container.plan.task, query.ps_args.as_deref().unwrap_or_default()).await?))
}

fn is_running(container: &ContainerInfo) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

/// Repeated measurements of a task's container. Each result also contains the previous one, as Docker's do.
struct Looks {
    api: Api,
    task: TaskId,
    before: Option<ContainerStats>,
}

impl Looks {
    async fn sample(&mut self) -> Result<ContainerStats, ApiError> {
        let stats = self.api.backend.stats(self.task).await?;
        let before = self.before.replace(stats.clone());
        let (preread, precpu_stats) = match before {
            Some(before) => (before.read, before.cpu_stats),
            None => (render::NEVER.to_owned(), Default::default()),
        };
        Ok(ContainerStats { preread, precpu_stats, ..stats })
    }
}

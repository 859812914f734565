//! `docker stats` and `docker top`: the resource usage and the processes of a container.

use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::stream;
use serde::Deserialize;
use shoal_containers::driver::Processes;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_protocol::TaskId;
use shoal_protocol::docker_api::ContainerStats;
use tokio::time::sleep;

use crate::server::query::is_true;
use crate::{Api, ApiError, render};

/// Interval between two measurements of a container, as with Docker.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct StatsQuery {
    stream: Option<String>,
    one_shot: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct TopQuery {
    ps_args: Option<String>,
}

/// `GET /containers/{id}/stats`.
pub(super) async fn stats(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<StatsQuery>,
) -> Result<Response, ApiError> {
    let container = api.container(&name).await?;
    if !is_running(&container) {
        let empty = ContainerStats {
            name: format!("/{}", container.plan.name),
            id: container.id,
            read: render::ZERO_TIME.to_owned(),
            preread: render::ZERO_TIME.to_owned(),
            ..Default::default()
        };
        return Ok(Json(empty).into_response());
    }

    let mut sampler = StatsSampler {
        api,
        task: container.plan.task,
        previous: None,
    };
    let is_streamed = query.stream.is_none_or(|stream| is_true(Some(&stream)));
    if !is_streamed {
        // Without `one-shot`, the response includes a previous sample to compare with.
        if !is_true(query.one_shot.as_deref()) {
            sampler.sample().await?;
            sleep(SAMPLE_INTERVAL).await;
        }
        return Ok(Json(sampler.sample().await?).into_response());
    }

    let first = sampler.sample().await?;
    let lines = stream::unfold((sampler, Some(first)), |(mut sampler, first)| async move {
        let stats = match first {
            Some(first) => first,
            None => {
                sleep(SAMPLE_INTERVAL).await;
                sampler.sample().await.ok()? // the container has exited
            }
        };
        let line = serde_json::to_string(&stats)
            .map(|line| line + "\n")
            .map_err(io::Error::from);
        Some((line, (sampler, None)))
    });

    let headers = [(header::CONTENT_TYPE, "application/json")];
    Ok((headers, Body::from_stream(lines)).into_response())
}

/// `GET /containers/{id}/top`.
pub(super) async fn top(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<TopQuery>,
) -> Result<Json<Processes>, ApiError> {
    let container = api.container(&name).await?;
    if !is_running(&container) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("Container {} is not running", container.id),
        ));
    }

    let ps_args = query.ps_args.as_deref().unwrap_or_default();
    let processes = api.backend.processes(container.plan.task, ps_args).await?;
    Ok(Json(processes))
}

fn is_running(container: &ContainerInfo) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

/// Repeated measurements of a task's container. Each result also contains the previous one, as Docker's do.
struct StatsSampler {
    api: Api,
    task: TaskId,
    previous: Option<ContainerStats>,
}

impl StatsSampler {
    async fn sample(&mut self) -> Result<ContainerStats, ApiError> {
        let stats = self.api.backend.stats(self.task).await?;
        let previous = self.previous.replace(stats.clone());
        let (preread, precpu_stats) = match previous {
            Some(previous) => (previous.read, previous.cpu_stats),
            None => (render::ZERO_TIME.to_owned(), Default::default()),
        };
        Ok(ContainerStats {
            preread,
            precpu_stats,
            ..stats
        })
    }
}

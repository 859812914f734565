//! The logs of containers, tasks and services, collected from the nodes on which they ran.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{Extensions, HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_containers::driver::{LogLine, LogQuery, LogStream};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::frame::HEADER_BYTES;
use shoal_protocol::{ServiceId, TaskId, WallTime};

use self::reader::{LogReader, ReaderGroup};
use crate::server::caller::{Caller, FromPeer};
use crate::server::frames::{self, Frames};
use crate::server::query::{is_true, parse_timestamp};
use crate::snapshot::{Snapshot, SnapshotQuery, TaskSelector};
use crate::{Api, ApiError};

pub(crate) mod archive;
mod ending;
mod reader;
mod resume;

/// The header that marks a forwarded request, so that it is not forwarded again.
const FORWARDED: &str = "x-shoal-forwarded";
/// Upper bound on tasks whose output one request collects; the newest are taken.
const TASKS_MAX: usize = 1000;
/// Upper bound on tasks whose output is opened at the same time.
const CONCURRENT_OPENS_MAX: usize = 16;
/// Interval of the poll for new tasks while a service is followed.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The parameters of Docker's `logs` calls, as text.
#[derive(Debug, Deserialize)]
pub(super) struct LogsQuery {
    follow: Option<String>,
    stdout: Option<String>,
    stderr: Option<String>,
    since: Option<String>,
    timestamps: Option<String>,
    tail: Option<String>,
    details: Option<String>,
    until: Option<String>,
    ending: Option<String>,
    check: Option<String>,
}

/// The parsed parameters of a `logs` call.
#[derive(Debug, Clone, Copy)]
struct LogOptions {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    /// True if the log of a task that has ended gets a last line with the cause.
    ending: bool,
    /// True if the log of a task gets a line with the output of a failed health check that its error lacks.
    check: bool,
    query: LogQuery,
    /// Excludes lines that were written later; `None` means no limit.
    until: Option<WallTime>,
}

impl LogOptions {
    fn parse(query: &LogsQuery) -> Result<Self, ApiError> {
        let stdout = is_true(query.stdout.as_deref());
        let stderr = is_true(query.stderr.as_deref());
        if !stdout && !stderr {
            return Err(ApiError::invalid(
                "Bad parameters: you must choose at least one stream",
            ));
        }

        let tail = parse_tail(query.tail.as_deref())?;
        let since = parse_timestamp("since", query.since.as_deref())?;
        Ok(Self {
            stdout,
            stderr,
            timestamps: is_true(query.timestamps.as_deref()),
            details: is_true(query.details.as_deref()),
            ending: is_true(query.ending.as_deref()),
            check: is_true(query.check.as_deref()),
            query: LogQuery {
                tail,
                since,
                follow: is_true(query.follow.as_deref()),
            },
            until: parse_timestamp("until", query.until.as_deref())?,
        })
    }

    /// Parses the parameters of calls about tasks and services, which do not support `until`. Source: Docker Engine API
    /// v1.50.
    fn parse_for_tasks(query: &LogsQuery, caller: &Caller) -> Result<Self, ApiError> {
        let mut options = Self::parse(query)?;
        // Masking finds only the usual spellings of a secret.
        options.check &= !caller.read_only;

        match options.until {
            None => Ok(options),
            Some(_) => Err(ApiError::invalid(
                "until is not supported for the logs of services and tasks",
            )),
        }
    }

    fn includes(&self, stream: LogStream) -> bool {
        match stream {
            LogStream::Stdout => self.stdout,
            LogStream::Stderr => self.stderr,
        }
    }

    /// Returns the parameters as the query of a request to another node.
    fn to_query(self) -> String {
        let since = self.query.since.unwrap_or_default().0;
        let tail = match self.query.tail {
            Some(lines) => lines.to_string(),
            None => "all".to_owned(),
        };

        format!(
            "follow={}&stdout={}&stderr={}&timestamps={}&details={}&since={}.{:09}&tail={}{}",
            u8::from(self.query.follow),
            u8::from(self.stdout),
            u8::from(self.stderr),
            u8::from(self.timestamps),
            u8::from(self.details),
            since / 1_000_000_000,
            since % 1_000_000_000,
            tail,
            if self.check { "&check=1" } else { "" }
        )
    }
}

/// Parses the number of last lines to return; `None` means all.
fn parse_tail(tail: Option<&str>) -> Result<Option<usize>, ApiError> {
    match tail.unwrap_or("all") {
        "" | "all" => Ok(None),
        // As with Docker, a negative number means all.
        number if number.parse::<i64>().is_ok_and(i64::is_negative) => Ok(None),
        number => number
            .parse()
            .map(Some)
            .map_err(|_| ApiError::invalid(format!("invalid value for tail: {number}"))),
    }
}

/// `GET /tasks/{id}/logs`. A peer gets the logs of this node's tasks only, so that it cannot use this node's privileges
/// on a third node.
pub(super) async fn task_logs(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<LogsQuery>,
    peer: Option<Extension<FromPeer>>,
    headers: HeaderMap,
    extensions: Extensions,
) -> Result<Response, ApiError> {
    let options = LogOptions::parse_for_tasks(&query, &Caller::from_extensions(&extensions))?;
    let (Snapshot { me, .. }, task) = api.task(&name).await?;

    if let Some(Extension(from)) = peer {
        api.authorize_peer_logs(from, task.service).await?;
    } else if !headers.contains_key(FORWARDED) {
        let group = ReaderGroup::new(1);
        let output = LogReader::new(api, me, task, options, group.clone())
            .open_eagerly()
            .await?;
        return Ok(stream_response(group.fail_if_incomplete(output.frames())));
    }

    // A forwarded request is not forwarded again.
    if task.task.node != Some(me) {
        return Err(ApiError::not_found("task", &name));
    }
    let lines = api.local_log_lines(&task, options).await?;
    let frames = lines.map(move |line| match line {
        Ok(line) => Ok(reader::render(&line, options)),
        // Aborting the response signals the error to the peer.
        Err(reason) => Err(io::Error::other(reason)),
    });
    Ok(stream_response(frames.boxed()))
}

/// Returns the last lines of a task on any node, from both of its streams.
pub(super) async fn tail(api: Api, task: &str, lines: usize) -> Result<Frames, ApiError> {
    let query = LogQuery {
        tail: Some(lines),
        since: None,
        follow: false,
    };
    let options = LogOptions {
        stdout: true,
        stderr: true,
        timestamps: false,
        details: false,
        ending: true,
        check: false,
        query,
        until: None,
    };

    let (Snapshot { me, .. }, task) = api.task(task).await?;
    let reader = LogReader::new(api, me, task, options, ReaderGroup::new(1));
    Ok(reader.open_eagerly().await?.frames())
}

impl Api {
    /// Checks that another node may read the output of a service's tasks: a worker may if it has or had one of them.
    async fn authorize_peer_logs(
        &self,
        FromPeer(node, role): FromPeer,
        service: ServiceId,
    ) -> Result<(), ApiError> {
        if role == Role::Manager || self.backend.workers_read_all_logs() {
            return Ok(());
        }

        let snapshot = self.backend.snapshot(tasks_query(service)).await?;
        let has_task = snapshot
            .tasks
            .iter()
            .any(|task| task.service == service && task.task.node == Some(node));
        if has_task {
            return Ok(());
        }

        tracing::debug!(%node, %service, "refused logs to a worker that has no task of the service");
        let text = "a worker can only read the logs of services that have or had a task on it; \
                    ask a manager, or set workers-read-all-logs on the task's node";
        Err(ApiError::new(StatusCode::FORBIDDEN, text))
    }
}

/// Returns the query for the tasks of a service.
fn tasks_query(service: ServiceId) -> SnapshotQuery {
    SnapshotQuery {
        tasks: TaskSelector::Filtered {
            services: vec![service.to_string()],
            nodes: Vec::new(),
        },
        ..SnapshotQuery::default()
    }
}

/// `GET /services/{id}/logs`.
pub(super) async fn service_logs(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<LogsQuery>,
    extensions: Extensions,
) -> Result<Response, ApiError> {
    let options = LogOptions::parse_for_tasks(&query, &Caller::from_extensions(&extensions))?;
    let (_, service) = api.service(&name, false).await?;

    let group = ReaderGroup::new(CONCURRENT_OPENS_MAX);
    let mut poller = TaskPoller {
        api,
        service: service.id,
        options,
        group: group.clone(),
        seen: BTreeSet::new(),
    };
    let first = stream::iter(poller.poll().await?);
    if !options.query.follow {
        let frames = first.flatten_unordered(CONCURRENT_OPENS_MAX).boxed();
        return Ok(stream_response(group.fail_if_incomplete(frames)));
    }

    // Tasks come and go while their service is followed. The complete output of later tasks is new, so `tail` does not
    // apply to them.
    poller.options.query.tail = None;
    let later = stream::unfold(poller, |mut poller| async move {
        tokio::time::sleep(TASK_POLL_INTERVAL).await;
        match poller.poll().await {
            Ok(outputs) => Some((outputs, poller)),
            Err(_) => None, // the service is gone, or this node has left the cluster
        }
    });
    let outputs = first.chain(later.flat_map(stream::iter));
    let frames = outputs.flatten_unordered(TASKS_MAX).boxed();
    Ok(stream_response(group.fail_if_incomplete(frames)))
}

/// Serves `GET /containers/{id}/logs` for a container of this node. The output of a terminal is `raw`: it has no frame
/// headers.
pub(super) async fn container_logs(
    api: &Api,
    task: TaskId,
    raw: bool,
    query: &LogsQuery,
) -> Result<Response, ApiError> {
    let options = LogOptions::parse(query)?;
    let lines = api.backend.logs(task, options.query).await?;

    // Lines arrive in time order, so the first line after `until` ends the output.
    let lines = lines.take_while(move |line| {
        std::future::ready(match line {
            Ok(line) => options.until.is_none_or(|until| line.time <= until),
            Err(_) => true,
        })
    });

    let now = api.backend.now();
    let frames = lines.filter_map(move |line| {
        let line = match line {
            Ok(line) if !options.includes(line.stream) => None,
            Ok(line) => Some(line),
            Err(error) => Some(LogLine {
                stream: LogStream::Stderr,
                time: now,
                bytes: format!("shoal: failed to read the output: {error}\n").into(),
            }),
        };
        std::future::ready(line.map(|line| Ok(render_container_line(line, options, raw))))
    });

    let output: Frames = match options.until {
        Some(until) if options.query.follow => {
            let remaining = Duration::from_nanos(until.0.saturating_sub(api.backend.now().0));
            frames.take_until(tokio::time::sleep(remaining)).boxed()
        }
        Some(_) | None => frames.boxed(),
    };
    let headers = [(header::CONTENT_TYPE, frames::content_type(raw))];
    Ok((headers, Body::from_stream(output)).into_response())
}

fn render_container_line(mut line: LogLine, options: LogOptions, raw: bool) -> Bytes {
    // Docker's log drivers can put attributes before each line. Here there are none, so only the separator remains.
    if options.details {
        line.bytes = reader::prepend(" ", line.bytes);
    }

    let frame = reader::render(&line, options);
    if raw {
        frame.slice(HEADER_BYTES..)
    } else {
        frame
    }
}

/// Finds the tasks of a service whose output is not part of the response yet.
struct TaskPoller {
    api: Api,
    service: ServiceId,
    options: LogOptions,
    group: Arc<ReaderGroup>,
    seen: BTreeSet<TaskId>,
}

impl TaskPoller {
    /// Returns the output of the tasks that appeared since the last call.
    async fn poll(&mut self) -> Result<Vec<Frames>, ApiError> {
        let (_, service) = self.api.service(&self.service.to_string(), false).await?;
        let Snapshot { me, mut tasks, .. } =
            self.api.backend.snapshot(tasks_query(service.id)).await?;

        let listed: BTreeSet<TaskId> = tasks.iter().map(|task| task.task.id).collect();
        self.seen.retain(|task| listed.contains(task));

        tasks.retain(|task| task.task.node.is_some() && !self.seen.contains(&task.task.id));
        tasks.sort_by_key(|task| std::cmp::Reverse(task.task.created));
        tasks.truncate(TASKS_MAX);
        self.seen.extend(tasks.iter().map(|task| task.task.id));

        let outputs = tasks.into_iter().map(|task| {
            LogReader::new(self.api.clone(), me, task, self.options, self.group.clone()).frames()
        });
        Ok(outputs.collect())
    }
}

fn stream_response(output: Frames) -> Response {
    let headers = [(header::CONTENT_TYPE, frames::content_type(false))];
    (headers, Body::from_stream(output)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_encoded_for_a_peer() {
        let options = LogOptions {
            ending: false,
            check: false,
            stdout: true,
            stderr: false,
            timestamps: true,
            details: false,
            query: LogQuery {
                tail: Some(3),
                since: Some(WallTime(1_500_000_000)),
                follow: true,
            },
            until: None,
        };
        assert_eq!(
            options.to_query(),
            "follow=1&stdout=1&stderr=0&timestamps=1&details=0&since=1.500000000&tail=3"
        );
    }
}

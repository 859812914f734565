//! Reads the log of one task, locally or from the task's node, and reconnects after an interruption.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use shoal_containers::driver::{LOG_GAP, LogLine, LogQuery, LogStream};
use shoal_protocol::{NodeId, WallTime};
use tokio::sync::Semaphore;

use super::resume::{Cursor, ReadOutcome, Step, TaskStatus};
use super::{FORWARDED, LogOptions, ending};
use crate::error::read_error_message;
use crate::server::frames::{self, Frames};
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// Timeout for another node to begin its response and, unless the output is followed, for each line.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of times, and the interval at which, a task is looked up after its followed output has ended. Its node reports
/// the cause a moment later.
const ENDING_POLLS_MAX: usize = 20;
const ENDING_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A task's lines, prefixed with their details. An error is the reason why the stream broke off.
pub(super) type Lines = BoxStream<'static, Result<LogLine, String>>;

/// The state that the readers of one request share.
pub(super) struct ReaderGroup {
    /// Limits how many outputs are opened at the same time.
    open_permits: Semaphore,
    /// The first reason why output is permanently missing.
    missing: OnceLock<String>,
}

impl ReaderGroup {
    pub(super) fn new(opened_max: usize) -> Arc<Self> {
        Arc::new(Self {
            open_permits: Semaphore::new(opened_max),
            missing: OnceLock::new(),
        })
    }

    /// Ends the frames with an error if output was missing, so that clients do not exit with 0. Source: SwarmKit,
    /// `logbroker`, for the prefix of the message.
    pub(super) fn fail_if_incomplete(self: Arc<Self>, frames: Frames) -> Frames {
        // Evaluated only after the last frame.
        let trailer = async move { self.missing.get().map(|reason| Ok(incomplete(reason))) };
        frames
            .chain(stream::once(trailer).filter_map(std::future::ready))
            .boxed()
    }
}

fn incomplete(reason: &str) -> Bytes {
    frames::system_error(&format!("incomplete log stream: {reason}"))
}

/// The reader of one task's log.
pub(super) struct LogReader {
    api: Api,
    me: NodeId,
    task: TaskView,
    options: LogOptions,
    group: Arc<ReaderGroup>,
    cursor: Cursor,
    state: State,
    created: WallTime,
}

enum State {
    /// The log is open, and was opened at this time.
    Reading(Lines, WallTime),
    /// The next step has to be decided.
    Idle(ReadOutcome),
    /// The task is looked up again after this delay.
    Waiting(Duration),
    /// The task's node has refused the request, for this reason.
    Refused(String),
    Ended,
}

impl LogReader {
    /// Creates the reader; nothing is read yet.
    pub(super) fn new(
        api: Api,
        me: NodeId,
        task: TaskView,
        options: LogOptions,
        group: Arc<ReaderGroup>,
    ) -> Self {
        let cursor = Cursor::new(options.query);
        Self {
            created: api.backend.now(),
            api,
            me,
            task,
            options,
            group,
            cursor,
            state: State::Idle(ReadOutcome::NotAttempted),
        }
    }

    /// Opens the output, so that an error becomes the status of the response.
    pub(super) async fn open_eagerly(mut self) -> Result<Self, ApiError> {
        if self.task.task.node.is_some() && !self.task.node_down {
            self.state = self.open().await?;
        }
        Ok(self)
    }

    /// Returns the stream of lines for the client.
    pub(super) fn frames(self) -> Frames {
        stream::unfold(self, |mut reader| async move {
            let frame = reader.next().await?;
            Some((Ok(frame), reader))
        })
        .boxed()
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let outcome = match &mut self.state {
                State::Reading(lines, opened_at) => {
                    match next_line(lines, self.options.query).await {
                        Next::Line(line) if self.cursor.admit(&line) => {
                            if is_gap_marker(&line) {
                                self.group
                                    .missing
                                    .get_or_init(|| "output was rotated away".to_owned());
                            }
                            return Some(render(&line, self.options));
                        }
                        Next::Line(_) => continue,
                        Next::Interrupted(reason) => {
                            let now = self.api.backend.now();
                            let lasted = Duration::from_nanos(now.0.saturating_sub(opened_at.0));
                            ReadOutcome::Interrupted { reason, lasted }
                        }
                        Next::End if self.options.ending && self.options.stderr => {
                            self.state = State::Idle(ReadOutcome::End);
                            match self.ending().await {
                                Some(line) => return Some(render(&line, self.options)),
                                None => continue,
                            }
                        }
                        Next::End => ReadOutcome::End,
                    }
                }
                State::Idle(outcome) => std::mem::replace(outcome, ReadOutcome::NotAttempted),
                State::Waiting(delay) => {
                    tokio::time::sleep(*delay).await;
                    self.refresh().await;
                    continue;
                }
                // Followed output may never end, so the client gets the error at once.
                State::Refused(reason) => {
                    let error_frame = incomplete(reason);
                    self.state = State::Ended;
                    return Some(error_frame);
                }
                State::Ended => return None,
            };

            if let Some(reason) = self.advance(outcome).await {
                let missing =
                    notice_line(&self.task, self.options, self.api.backend.now(), &reason);
                return Some(render(&missing, self.options));
            }
        }
    }

    /// Returns the line with the cause of the task's end, once all of its output has been read.
    async fn ending(&mut self) -> Option<LogLine> {
        for _ in 0..ENDING_POLLS_MAX {
            if !self.options.query.follow || self.task.state().is_terminal() {
                break;
            }
            tokio::time::sleep(ENDING_POLL_INTERVAL).await;
            (_, self.task) = self.api.task(&self.task.task.id.to_string()).await.ok()?;
        }

        let (time, text) = ending::of_task(&self.task, self.options.query, self.created)?;
        Some(own_line(&self.task, self.options, time, &text))
    }

    /// Takes the next step for a task whose output is not being read. Returns a message for the client, if there is
    /// one.
    async fn advance(&mut self, outcome: ReadOutcome) -> Option<String> {
        // This output is gone for good, so the rest counts as complete.
        if self.task.node_removed {
            self.state = State::Ended;
            return Some("its node was removed from the cluster".to_owned());
        }

        match self.cursor.step(self.task_status(), outcome) {
            Step::Read => {
                self.state = match self.open().await {
                    Ok(reading) => reading,
                    Err(error) if error.status == StatusCode::NOT_FOUND => {
                        State::Idle(ReadOutcome::NoContainer)
                    }
                    Err(error)
                        if error.status == StatusCode::FORBIDDEN && self.options.query.follow =>
                    {
                        State::Refused(error.message)
                    }
                    Err(error) => State::Idle(ReadOutcome::Interrupted {
                        reason: error.message,
                        lasted: Duration::ZERO,
                    }),
                };
                None
            }
            Step::Wait { delay, notice } => {
                self.state = State::Waiting(delay);
                notice
            }
            Step::End { notice } => {
                self.state = State::Ended;
                if let Some(reason) = &notice {
                    self.group.missing.get_or_init(|| reason.clone());
                }
                notice
            }
        }
    }

    /// Looks up the current state of the task.
    async fn refresh(&mut self) {
        match self.api.task(&self.task.task.id.to_string()).await {
            Ok((_, task)) => self.task = task,
            // The task is no longer known, or this node has left the cluster.
            Err(_) => self.state = State::Ended,
        }
        if !matches!(self.state, State::Ended) {
            self.state = State::Idle(ReadOutcome::NotAttempted);
        }
    }

    /// Returns the state of the task and its node; `None` if the task has no node.
    fn task_status(&self) -> Option<TaskStatus> {
        self.task.task.node?;
        Some(TaskStatus {
            node_down: self.task.node_down,
            has_ended: self.task.state().is_terminal(),
        })
    }

    async fn open(&mut self) -> Result<State, ApiError> {
        let _permit = self.group.open_permits.acquire().await;
        let options = LogOptions {
            query: self.cursor.query(),
            ..self.options
        };
        let lines = self.api.log_lines(self.me, &self.task, options).await?;

        let now = self.api.backend.now();
        self.cursor.on_open(now);
        Ok(State::Reading(lines, now))
    }
}

/// Returns true for the line by which a driver reports that it has lost output.
fn is_gap_marker(line: &LogLine) -> bool {
    line.stream == LogStream::Stderr && line.bytes.ends_with(LOG_GAP.as_bytes())
}

/// The result of reading the next line.
enum Next {
    Line(LogLine),
    Interrupted(String),
    End,
}

/// Reads the next line. There is a timeout only if the output is not followed: a followed task may be silent for as
/// long as the connection to its node lasts.
async fn next_line(lines: &mut Lines, query: LogQuery) -> Next {
    let line = if query.follow {
        Ok(lines.next().await)
    } else {
        tokio::time::timeout(RESPONSE_TIMEOUT, lines.next()).await
    };

    match line {
        Ok(Some(Ok(line))) => Next::Line(line),
        Ok(Some(Err(reason))) => Next::Interrupted(reason),
        Ok(None) => Next::End,
        Err(_) => Next::Interrupted(format!(
            "no output arrived for {} s",
            RESPONSE_TIMEOUT.as_secs()
        )),
    }
}

impl Api {
    /// Opens the lines of a task on this node or on the task's node.
    async fn log_lines(
        &self,
        me: NodeId,
        task: &TaskView,
        options: LogOptions,
    ) -> Result<Lines, ApiError> {
        match task.task.node {
            None => Ok(stream::empty().boxed()),
            Some(node) if node == me => self.local_log_lines(task, options).await,
            Some(node) => {
                let open = self.remote_log_lines(node, task, options);
                tokio::time::timeout(RESPONSE_TIMEOUT, open)
                    .await
                    .unwrap_or_else(|_| {
                        Err(ApiError::unavailable(format!(
                            "its node did not respond within {} s",
                            RESPONSE_TIMEOUT.as_secs()
                        )))
                    })
            }
        }
    }

    /// Opens the lines of a task of this node.
    pub(super) async fn local_log_lines(
        &self,
        task: &TaskView,
        options: LogOptions,
    ) -> Result<Lines, ApiError> {
        let lines = self.backend.logs(task.task.id, options.query).await?;
        let details = if options.details {
            details(task)
        } else {
            String::new()
        };

        let lines = lines.filter_map(move |line| {
            let line = match line {
                Ok(line) if !options.includes(line.stream) => None,
                Ok(line) => Some(Ok(LogLine {
                    bytes: prepend(&details, line.bytes),
                    ..line
                })),
                Err(error) => Some(Err(format!("failed to read: {error}"))),
            };
            std::future::ready(line)
        });
        if !(options.check && options.stderr) {
            return Ok(lines.boxed());
        }

        // A followed task may become unhealthy later, so its check is looked up once its output has ended.
        let (api, task, opened) = (self.clone(), task.clone(), self.backend.now());
        let check = stream::once(async move {
            let check = api.backend.failed_check(task.task.id).await?;
            if check.is_fatal && !task.may_have_secrets() {
                return None; // the task's error has the output
            }
            let text = ending::of_check(&check, options.query, opened)?;
            Some(Ok(own_line(&task, options, check.time, &text)))
        });
        Ok(lines.chain(check.filter_map(std::future::ready)).boxed())
    }

    async fn remote_log_lines(
        &self,
        node: NodeId,
        task: &TaskView,
        options: LogOptions,
    ) -> Result<Lines, ApiError> {
        // After an interruption, reading resumes from the time of the last line. So timestamps are needed even if the
        // user does not want them.
        let options = LogOptions {
            timestamps: true,
            ..options
        };
        let path = format!("/tasks/{}/logs?{}", task.task.id, options.to_query());
        let request = Request::builder()
            .method(Method::GET)
            .uri(path)
            .header(header::HOST, "shoal")
            .header(FORWARDED, "1")
            .body(Body::empty())
            .map_err(|error| ApiError::internal(error.to_string()))?;

        let response = self.backend.forward(node, request).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Err(ApiError::not_found("task", &task.task.id.to_string()));
        }
        if !response.status().is_success() {
            let status = match response.status() {
                StatusCode::FORBIDDEN => StatusCode::FORBIDDEN,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            return Err(ApiError::new(
                status,
                format!("its node responded: {}", read_error_message(response).await),
            ));
        }

        let frames = frames::split(response.into_body());
        let lines = frames.map(|frame| match frame {
            Ok(frame) => parse(&frame).ok_or_else(|| "its node sent a malformed line".to_owned()),
            Err(error) => Err(format!("the connection to its node failed: {error}")),
        });
        Ok(lines.boxed())
    }
}

/// Puts details before the content of a line.
pub(super) fn prepend(details: &str, bytes: Bytes) -> Bytes {
    if details.is_empty() {
        bytes
    } else {
        [details.as_bytes(), &bytes].concat().into()
    }
}

/// Parses a line from another node: a timestamp, a space and the content.
fn parse(frame: &Bytes) -> Option<LogLine> {
    let (stream, payload) = frames::unframe(frame)?;
    let space = payload.iter().position(|byte| *byte == b' ')?;
    let time = WallTime::parse(std::str::from_utf8(&payload[..space]).ok()?)?;
    Some(LogLine {
        stream,
        time,
        bytes: payload.slice(space + 1..),
    })
}

/// Renders a line with the parts that the client asked for.
pub(super) fn render(line: &LogLine, options: LogOptions) -> Bytes {
    let time = if options.timestamps {
        format!("{} ", line.time)
    } else {
        String::new()
    };
    frames::frame(line.stream, &[time.as_bytes(), &line.bytes])
}

/// Returns a line that says that a part of a task's output is missing.
pub(super) fn notice_line(
    task: &TaskView,
    options: LogOptions,
    time: WallTime,
    reason: &str,
) -> LogLine {
    let node = match task.task.node {
        Some(node) => format!(" on node {node}"),
        None => String::new(),
    };
    let text = format!("output of task {}{node} is missing: {reason}", task.task.id);
    own_line(task, options, time, &text)
}

/// Returns a line of shoal's own. It has details like any other line, because Docker's client fails without them.
fn own_line(task: &TaskView, options: LogOptions, time: WallTime, text: &str) -> LogLine {
    let details = if options.details {
        details(task)
    } else {
        String::new()
    };

    let text = format!("{details}shoal: {}\n", text.replace('\n', " "));
    LogLine {
        stream: LogStream::Stderr,
        time,
        bytes: text.into(),
    }
}

/// Returns the details from which Docker's clients build the name before each line.
fn details(task: &TaskView) -> String {
    let node = task
        .task
        .node
        .map(|node| node.to_string())
        .unwrap_or_default();
    format!(
        "com.docker.swarm.node.id={node},com.docker.swarm.service.id={},com.docker.swarm.task.id={} ",
        task.service, task.task.id
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_from_peers_are_parsed() {
        let frame = frames::frame(
            LogStream::Stderr,
            &[b"2026-11-23T01:51:42.500000000Z a=b  hello \n"],
        );
        let line = parse(&frame).unwrap();
        assert_eq!(
            (line.stream, line.time),
            (LogStream::Stderr, WallTime(1_795_398_702_500_000_000))
        );
        assert_eq!(&line.bytes[..], b"a=b  hello \n");
        for payload in [&b"hello\n"[..], b"shoal: no\n", b""] {
            assert_eq!(
                parse(&frames::frame(LogStream::Stdout, &[payload])),
                None,
                "{payload:?}"
            );
        }
    }
}

//! The output of one task, read from this node or the task's node, and read again after an interruption.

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

use super::resume::{Last, Progress, Standing, Step};
use super::{FORWARDED, Wanted};
use crate::error::read_refusal;
use crate::server::frames::{self, Frames};
use crate::snapshot::TaskView;
use crate::{Api, ApiError};

/// Timeout for another node to begin its response and, unless the output is followed, for each line.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// A task's lines, with their details in front, or the reason why they end.
pub(super) type Lines = BoxStream<'static, Result<LogLine, String>>;

/// What the outputs of one request share.
pub(super) struct Collection {
    /// Limits how many outputs are opened at the same time.
    room: Semaphore,
    /// The first reason for which output is missing for good.
    missing: OnceLock<String>,
}

impl Collection {
    pub(super) fn new(opened_max: usize) -> Arc<Self> {
        Arc::new(Self { room: Semaphore::new(opened_max), missing: OnceLock::new() })
    }

    /// Ends the frames with an error if output was missing, so that clients do not end with status 0. Source: SwarmKit,
    /// `logbroker`, whose words begin it.
    pub(super) fn checked(self: Arc<Self>, frames: Frames) -> Frames {
        let verdict = async move { self.missing.get().map(|reason| Ok(incomplete(reason))) };
        frames.chain(stream::once(verdict).filter_map(std::future::ready)).boxed()
    }
}

fn incomplete(reason: &str) -> Bytes {
    frames::system_error(&format!("incomplete log stream: {reason}"))
}

/// The output of one task, with the state of reading it.
pub(super) struct Output {
    api: Api,
    me: NodeId,
    task: TaskView,
    wanted: Wanted,
    collection: Arc<Collection>,
    progress: Progress,
    state: State,
}

enum State {
    /// Lines are being read since this time.
    Reading(Lines, WallTime),
    /// The next step has to be decided.
    Idle(Last),
    /// The task is looked up again after this pause.
    Waiting(Duration),
    /// The task's node has refused its output, for this reason.
    Refused(String),
    Ended,
}

impl Output {
    /// Creates the output of a task; nothing is read yet.
    pub(super) fn new(api: Api, me: NodeId, task: TaskView, wanted: Wanted, collection: Arc<Collection>) -> Self {
        let progress = Progress::new(wanted.query);
        Self { api, me, task, wanted, collection, progress, state: State::Idle(Last::Nothing) }
    }

    /// Opens the output, so that an error becomes the status of the response.
    pub(super) async fn begun(mut self) -> Result<Self, ApiError> {
        if self.task.task.node.is_some() && !self.task.node_down {
            self.state = self.begin().await?;
        }
        Ok(self)
    }

    /// Returns the stream of lines for the client.
    pub(super) fn frames(self) -> Frames {
        stream::unfold(self, |mut output| async move {
            let frame = output.next().await?;
            Some((Ok(frame), output))
        })
        .boxed()
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let last = match &mut self.state {
                State::Reading(lines, begun) => match next_line(lines, self.wanted.query).await {
                    Next::Line(line) if self.progress.admit(&line) => {
                        if line.stream == LogStream::Stderr && line.bytes.ends_with(LOG_GAP.as_bytes()) {
                            self.collection.missing.get_or_init(|| "output was rotated away".to_owned());
                        }
                        return Some(render(&line, self.wanted));
                    }
                    Next::Line(_) => continue,
                    Next::Break(reason) => {
                        let lasted = Duration::from_nanos(self.api.backend.now().0.saturating_sub(begun.0));
                        Last::Break { reason, lasted }
                    }
                    Next::End => Last::End,
                },
                State::Idle(last) => std::mem::replace(last, Last::Nothing),
                State::Waiting(pause) => {
                    tokio::time::sleep(*pause).await;
                    self.refresh().await;
                    continue;
                }
                // Output that is followed may have no end, so the client learns of this at once.
                State::Refused(reason) => {
                    let refusal = incomplete(reason);
                    self.state = State::Ended;
                    return Some(refusal);
                }
                State::Ended => return None,
            };
            if let Some(reason) = self.go_on(last).await {
                let missing = notice_line(&self.task, self.wanted, self.api.backend.now(), &reason);
                return Some(render(&missing, self.wanted));
            }
        }
    }

    /// Takes the next step for a task whose output is not being read. Returns a message for the client, if there is
    /// one.
    async fn go_on(&mut self, last: Last) -> Option<String> {
        match self.progress.step(self.standing(), last) {
            Step::Read => {
                self.state = match self.begin().await {
                    Ok(reading) => reading,
                    Err(error) if error.status == StatusCode::NOT_FOUND => State::Idle(Last::NoContainer),
                    Err(error) if error.status == StatusCode::FORBIDDEN && self.wanted.query.follow => {
                        State::Refused(error.message)
                    }
                    Err(error) => State::Idle(Last::Break { reason: error.message, lasted: Duration::ZERO }),
                };
                None
            }
            Step::Wait { pause, tell } => {
                self.state = State::Waiting(pause);
                tell
            }
            Step::End { tell } => {
                self.state = State::Ended;
                tell.inspect(|reason| drop(self.collection.missing.set(reason.clone())))
            }
        }
    }

    /// Looks up the present state of the task.
    async fn refresh(&mut self) {
        match self.api.task(&self.task.task.id.to_string()).await {
            Ok((_, task)) => self.task = task,
            // The task is no longer known, or this node has left the cluster.
            Err(_) => self.state = State::Ended,
        }
        if !matches!(self.state, State::Ended) {
            self.state = State::Idle(Last::Nothing);
        }
    }

    /// Returns the state of the task and its node; `None` if the task has no node.
    fn standing(&self) -> Option<Standing> {
        let has_ended = self.task.state().is_terminal();
        self.task.task.node.map(|_| Standing { node_down: self.task.node_down, has_ended })
    }

    async fn begin(&mut self) -> Result<State, ApiError> {
        let _permit = self.collection.room.acquire().await;
        let wanted = Wanted { query: self.progress.query(), ..self.wanted };
        let lines = self.api.lines(self.me, &self.task, wanted).await?;
        let now = self.api.backend.now();
        self.progress.begin(now);
        Ok(State::Reading(lines, now))
    }
}

/// The result of reading the next line.
enum Next {
    Line(LogLine),
    Break(String),
    End,
}

/// Reads the next line. There is a timeout only if the output is not followed: a followed task may be silent for as
/// long as the connection to its node lasts.
async fn next_line(lines: &mut Lines, query: LogQuery) -> Next {
    let line = match query.follow {
        true => Ok(lines.next().await),
        false => tokio::time::timeout(ANSWER_MAX, lines.next()).await,
    };
    match line {
        Ok(Some(Ok(line))) => Next::Line(line),
        Ok(Some(Err(reason))) => Next::Break(reason),
        Ok(None) => Next::End,
        Err(_) => Next::Break(format!("no output arrived for {} s", ANSWER_MAX.as_secs())),
    }
}

impl Api {
    /// Opens the lines of a task on this node or on the task's node.
    async fn lines(&self, me: NodeId, task: &TaskView, wanted: Wanted) -> Result<Lines, ApiError> {
        match task.task.node {
            None => Ok(stream::empty().boxed()),
            Some(node) if node == me => self.own_lines(task, wanted).await,
            Some(node) => {
                let asked = tokio::time::timeout(ANSWER_MAX, self.lines_of(node, task, wanted)).await;
                asked.unwrap_or_else(|_| {
                    Err(ApiError::unavailable(format!("its node did not answer for {} s", ANSWER_MAX.as_secs())))
                })
            }
        }
    }

    /// Opens the lines of a task of this node.
    pub(super) async fn own_lines(&self, task: &TaskView, wanted: Wanted) -> Result<Lines, ApiError> {
        let lines = self.backend.logs(task.task.id, wanted.query).await?;
        let details = if wanted.details { details(task) } else { String::new() };
        let lines = lines.filter_map(move |line| {
            let line = match line {
                Ok(line) if !wanted.wants(line.stream) => None,
                Ok(line) => Some(Ok(LogLine { bytes: behind(&details, line.bytes), ..line })),
                Err(error) => Some(Err(format!("failed to read: {error}"))),
            };
            std::future::ready(line)
        });
        Ok(lines.boxed())
    }

    async fn lines_of(&self, node: NodeId, task: &TaskView, wanted: Wanted) -> Result<Lines, ApiError> {
        // After an interruption, reading continues from the time of the last line. So times are needed even if the user
        // does not want them.
        let wanted = Wanted { timestamps: true, ..wanted };
        let request = Request::builder()
            .method(Method::GET)
            .uri(format!("/tasks/{}/logs?{}", task.task.id, wanted.to_query()))
            .header(header::HOST, "shoal")
            .header(FORWARDED, "1")
            .body(Body::empty())
            .map_err(|error| ApiError::internal(error.to_string()))?;
        let response = self.backend.forward(node, request).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Err(ApiError::not_found("task", &task.task.id.to_string()));
        }
        if !response.status().is_success() {
            let is_refused = response.status() == StatusCode::FORBIDDEN;
            let status = if is_refused { StatusCode::FORBIDDEN } else { StatusCode::SERVICE_UNAVAILABLE };
            return Err(ApiError::new(status, format!("its node answered: {}", read_refusal(response).await)));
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
pub(super) fn behind(details: &str, bytes: Bytes) -> Bytes {
    if details.is_empty() { bytes } else { [details.as_bytes(), &bytes].concat().into() }
}

/// Parses a line from another node: a timestamp, a space and the content.
fn parse(frame: &Bytes) -> Option<LogLine> {
    let (stream, piece) = frames::unframe(frame)?;
    let space = piece.iter().position(|byte| *byte == b' ')?;
    let time = WallTime::parse(std::str::from_utf8(&piece[..space]).ok()?)?;
    Some(LogLine { stream, time, bytes: piece.slice(space + 1..) })
}

/// Renders a line with the parts that the client asked for.
pub(super) fn render(line: &LogLine, wanted: Wanted) -> Bytes {
    let time = if wanted.timestamps { format!("{} ", line.time) } else { String::new() };
    frames::frame(line.stream, &[time.as_bytes(), &line.bytes])
}

/// Returns a line that says that a part of a task's output is missing. It has details like any other line, because
/// Docker's client fails without them.
pub(super) fn notice_line(task: &TaskView, wanted: Wanted, time: WallTime, reason: &str) -> LogLine {
    let node = task.task.node.map_or_else(String::new, |node| format!(" on node {node}"));
    let details = if wanted.details { details(task) } else { String::new() };
    let text = format!("{details}shoal: output of task {}{node} is missing: {reason}\n", task.task.id);
    LogLine { stream: LogStream::Stderr, time, bytes: text.into() }
}

/// Returns the details from which Docker's clients build the name before each line.
fn details(task: &TaskView) -> String {
    let node = task.task.node.map_or_else(String::new, |node| node.to_string());
    format!(
        "com.docker.swarm.node.id={node},com.docker.swarm.service.id={},com.docker.swarm.task.id={} ",
        task.service, task.task.id
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_other_nodes_are_taken_apart() {
        let frame = frames::frame(LogStream::Stderr, &[b"2026-11-23T01:51:42.500000000Z a=b  hello \n"]);
        let line = parse(&frame).unwrap();
        assert_eq!((line.stream, line.time), (LogStream::Stderr, WallTime(1_795_398_702_500_000_000)));
        assert_eq!(&line.bytes[..], b"a=b  hello \n");
        for piece in [&b"hello\n"[..], b"shoal: no\n", b""] {
            assert_eq!(parse(&frames::frame(LogStream::Stdout, &[piece])), None, "{piece:?}");
        }
    }
}

//! Streams the events of this node's Docker Engine line by line, and reconnects when the stream ends.

use std::sync::Arc;
use std::time::Duration;

use axum::body::BodyDataStream;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use shoal_protocol::WallTime;

use super::DockerProxy;
use crate::ApiError;

/// Upper bound on the bytes of one event; a longer one causes a reconnect.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Upper bound on the bytes of the engine's past events; the rest is left out. Docker remembers 256 events.
const PAST_BYTES_MAX: usize = 8 << 20;
/// Timeout for reading the engine's past events.
const PAST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before reconnecting after the engine's stream ended.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The source of an engine's events.
#[derive(Clone)]
pub(super) struct EngineEvents {
    engine: Arc<DockerProxy>,
    /// The `filters` of the query, as the client sent them.
    filters: String,
}

/// The timestamp of an event.
#[derive(Deserialize)]
struct Timestamp {
    #[serde(rename = "timeNano", default)]
    time: u64,
}

fn event_time(line: &[u8]) -> WallTime {
    WallTime(serde_json::from_slice::<Timestamp>(line).map_or(0, |stamp| stamp.time))
}

impl EngineEvents {
    pub(super) fn new(engine: Arc<DockerProxy>, filters: String) -> Self {
        Self { engine, filters }
    }

    /// Returns the engine's past events between `since` and `until`, which must not be in the future.
    pub(super) async fn past(
        &self,
        since: Option<WallTime>,
        until: WallTime,
    ) -> Result<Vec<(WallTime, Bytes)>, ApiError> {
        let mut lines = self.request_events(since, Some(until)).await?;

        let mut past = Vec::new();
        let mut bytes = 0;
        let collect = async {
            while let Some(line) = lines.next().await {
                bytes += line.len();
                if bytes > PAST_BYTES_MAX {
                    tracing::debug!(
                        count = past.len(),
                        "too many past events from the engine; omitting the rest"
                    );
                    break;
                }
                past.push((event_time(&line), line));
            }
        };
        tokio::time::timeout(PAST_TIMEOUT, collect)
            .await
            .map_err(|_| {
                ApiError::unavailable("the Docker Engine did not send its past events in time")
            })?;
        Ok(past)
    }

    /// Returns an endless stream of the events after `moment`. If the engine's stream ends, it reconnects and resumes.
    pub(super) async fn follow(
        self,
        moment: WallTime,
    ) -> Result<BoxStream<'static, Bytes>, ApiError> {
        let lines = self.request_events(Some(after(moment)), None).await?;
        let follower = Follower {
            source: self,
            lines: Some(lines),
            last: moment,
        };

        let events = stream::unfold(follower, |mut follower| async move {
            let line = follower.next().await;
            Some((line, follower))
        });
        Ok(events.boxed())
    }

    async fn request_events(
        &self,
        since: Option<WallTime>,
        until: Option<WallTime>,
    ) -> Result<BoxStream<'static, Bytes>, ApiError> {
        let filters = utf8_percent_encode(&self.filters, NON_ALPHANUMERIC);
        let path = format!(
            "/events?{}{}filters={filters}",
            time_parameter("since", since),
            time_parameter("until", until)
        );

        let response = self.engine.stream(&path).await?;
        Ok(lines(response.into_body().into_data_stream()))
    }
}

/// The state of [`EngineEvents::follow`].
struct Follower {
    source: EngineEvents,
    /// `None` while disconnected.
    lines: Option<BoxStream<'static, Bytes>>,
    /// The time after which a new connection resumes.
    last: WallTime,
}

impl Follower {
    /// Returns the next event, reconnecting as often as necessary.
    async fn next(&mut self) -> Bytes {
        loop {
            let Some(lines) = &mut self.lines else {
                self.reconnect().await;
                continue;
            };
            match lines.next().await {
                Some(line) => {
                    self.last = self.last.max(event_time(&line));
                    return line;
                }
                None => self.lines = None,
            }
        }
    }

    async fn reconnect(&mut self) {
        tokio::time::sleep(RECONNECT_DELAY).await;
        let since = after(self.last);
        match self.source.request_events(Some(since), None).await {
            Ok(lines) => self.lines = Some(lines),
            Err(error) => tracing::debug!(%error, "failed to read engine events; retrying"),
        }
    }
}

/// Formats a time as a query parameter with a trailing `&`; empty for `None`.
fn time_parameter(name: &str, time: Option<WallTime>) -> String {
    let Some(WallTime(nanos)) = time else {
        return String::new();
    };
    format!(
        "{name}={}.{:09}&",
        nanos / 1_000_000_000,
        nanos % 1_000_000_000
    )
}

fn after(moment: WallTime) -> WallTime {
    WallTime(moment.0.saturating_add(1))
}

/// Splits the engine's stream into whole lines. Ends when the stream ends or a line is too long.
fn lines(body: BodyDataStream) -> BoxStream<'static, Bytes> {
    stream::unfold((body, BytesMut::new()), |(mut body, mut buffer)| async move {
        loop {
            if let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                return Some((buffer.split_to(end + 1).freeze(), (body, buffer)));
            }

            match body.next().await {
                Some(Ok(bytes)) if buffer.len() + bytes.len() <= LINE_BYTES_MAX => buffer.extend_from_slice(&bytes),
                Some(Ok(_)) => {
                    tracing::warn!(
                        "an event of the Docker Engine is larger than {LINE_BYTES_MAX} bytes; reconnecting"
                    );
                    return None;
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "the Docker Engine's event stream failed");
                    return None;
                }
                None => return None,
            }
        }
    })
    .boxed()
}

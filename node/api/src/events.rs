//! `GET /events`: past events, and new ones as they happen.
//!
//! Cluster events are derived from this node's copy of the replicated state: every node reports them, each when it
//! learns of the change. Container events come from the local Docker Engine or, without one, from the node itself.
//!
//! An event of the cluster is the difference between two states of an object.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde::Deserialize;
use shoal_protocol::WallTime;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use self::docker::EngineEvents;
use self::message::FILTERS;
use crate::server::filters::Filters;
use crate::server::query::parse_timestamp;
use crate::{Api, ApiError, DockerProxy};

mod bus;
pub mod difference;
mod docker;
mod message;

pub(crate) use self::message::repository_name;
pub use self::message::{Event, Scope};
pub use bus::EventBus;

#[derive(Debug, Deserialize)]
pub(super) struct EventsQuery {
    since: Option<String>,
    until: Option<String>,
    filters: Option<String>,
}

/// The parsed parameters of a request.
#[derive(Debug, Clone)]
struct EventsOptions {
    filters: Filters,
    /// The filters as the client sent them, to be passed to the engine.
    raw_filters: String,
    since: Option<WallTime>,
    until: Option<WallTime>,
}

impl EventsOptions {
    fn parse(query: &EventsQuery) -> Result<Self, ApiError> {
        let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
        let options = Self {
            filters,
            raw_filters: query.filters.clone().unwrap_or_default(),
            since: parse_timestamp("since", query.since.as_deref())?,
            until: parse_timestamp("until", query.until.as_deref())?,
        };
        match (options.since, options.until) {
            (Some(since), Some(until)) if since > until => Err(ApiError::invalid(format!(
                "`since` time ({since}) cannot be after `until` time ({until})"
            ))),
            _ => Ok(options),
        }
    }

    /// Returns true if a past event belongs to the response. Without `since` and `until`, none does.
    fn includes_past(&self, event: &Event) -> bool {
        let has_range = self.since.is_some() || self.until.is_some();
        let in_time = self.since.is_none_or(|since| event.time >= since)
            && self.until.is_none_or(|until| event.time <= until);
        has_range && in_time && event.matches(&self.filters)
    }

    /// Returns true if the filters allow events that concern this node alone.
    fn may_be_local(&self) -> bool {
        self.filters
            .any("scope", |scope| scope == Scope::Local.name())
    }
}

impl Api {
    /// Emits an image event.
    pub(crate) fn emit_image_event(&self, action: &'static str, id: &str, name: &str) {
        self.publish_event("image", action, id, ("name", name));
    }

    /// Emits a volume event.
    pub(crate) fn emit_volume_event(&self, action: &'static str, name: &str) {
        self.publish_event("volume", action, name, ("driver", "local"));
    }

    fn publish_event(
        &self,
        kind: &'static str,
        action: &'static str,
        id: &str,
        (key, value): (&str, &str),
    ) {
        // An engine has events of its own for these.
        if self.backend.engine().is_none() {
            let id = id.to_owned();
            let attributes = [(key.to_owned(), value.to_owned())].into();
            self.backend.events().publish(Event {
                kind,
                action,
                id,
                attributes,
                scope: Scope::Local,
                time: self.backend.now(),
            });
        }
    }
}

/// A line of a response; the stream ends after `Last`.
enum Line {
    Next(Bytes),
    Last(Bytes),
}

/// `GET /events`.
pub(super) async fn subscribe(
    State(api): State<Api>,
    Query(query): Query<EventsQuery>,
) -> Result<Response, ApiError> {
    let options = EventsOptions::parse(&query)?;
    let subscription = api.backend.events().subscribe();
    // Events up to this moment are taken from the history, later ones from the live streams.
    let now = api.backend.now();
    let history: Vec<(WallTime, Bytes)> = subscription
        .history
        .iter()
        .filter(|event| options.includes_past(event))
        .map(|event| (event.time, event.to_json_line().into()))
        .collect();
    let engine = api.backend.engine().filter(|_| options.may_be_local());
    let engine_events = engine.map(|engine| EngineEvents::new(engine, options.raw_filters.clone()));
    let has_range = options.since.is_some() || options.until.is_some();
    let mut past = history;
    if let (Some(engine_events), true) = (&engine_events, has_range) {
        past.extend(
            engine_events
                .past(options.since, options.until.unwrap_or(now).min(now))
                .await?,
        );
        past.sort_by_key(|(time, _)| *time);
    }
    let past = stream::iter(past).map(|(_, line)| Line::Next(line));
    if options.until.is_some_and(|until| until <= now) {
        return Ok(stream_response(past.boxed()));
    }
    let from_daemon = live(subscription.receiver, options.clone());
    let lines = match engine_events {
        Some(engine_events) => {
            let from_engine = engine_events.follow(now).await?.map(Line::Next);
            past.chain(stream::select(from_daemon, from_engine)).boxed()
        }
        None => past.chain(from_daemon).boxed(),
    };
    Ok(stream_response(match options.until {
        Some(until) => {
            let left = Duration::from_nanos(until.0.saturating_sub(now.0));
            lines.take_until(tokio::time::sleep(left)).boxed()
        }
        None => lines,
    }))
}

/// Streams this node's events as they happen, until the client is too slow.
fn live(events: Receiver<Arc<Event>>, options: EventsOptions) -> impl futures::Stream<Item = Line> {
    stream::unfold((Some(events), options), |(events, options)| async move {
        let mut events = events?;
        loop {
            match events.recv().await {
                Ok(event) if event.matches(&options.filters) => {
                    return Some((
                        Line::Next(event.to_json_line().into()),
                        (Some(events), options),
                    ));
                }
                Ok(_) => {}
                Err(RecvError::Closed) => return None,
                Err(RecvError::Lagged(count)) => {
                    tracing::warn!(count, "dropped a client of /events that read too slowly");
                    return Some((Line::Last(overflow(count).into()), (None, options)));
                }
            }
        }
    })
}

/// Returns the last line for a client that was too slow, which tells it that events are missing.
fn overflow(missed: u64) -> String {
    let attributes = [
        ("name".to_owned(), "shoal".to_owned()),
        (
            "error".to_owned(),
            format!(
                "this reader was too slow: {missed} events were dropped, and the stream ends here"
            ),
        ),
    ];
    let time = WallTime::default();
    let kind = "daemon";
    let action = "overflow";
    let id = String::new();
    let scope = Scope::Local;
    Event {
        kind,
        action,
        id,
        attributes: attributes.into(),
        scope,
        time,
    }
    .to_json_line()
}

fn stream_response(lines: BoxStream<'static, Line>) -> Response {
    let bytes = lines.scan(false, |ended, line| {
        let line = if *ended { None } else { Some(line) };
        std::future::ready(line.map(|line| match line {
            Line::Next(bytes) => bytes,
            Line::Last(bytes) => {
                *ended = true;
                bytes
            }
        }))
    });
    let json = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    )];
    (json, Body::from_stream(bytes.map(Ok::<_, io::Error>))).into_response()
}

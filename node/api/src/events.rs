//! `GET /events`: past events, and new ones as they happen.
//!
//! Cluster events are derived from this node's copy of the replicated state: every node reports them, each when it
//! learns of the change. Container events come from the local Docker Engine or, without one, from the node itself.
//!
//! A cluster event is the difference between two states of an object.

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
use self::message::{FILTERS, RELEASE, TASK, names_a_type};
use crate::server::filters::Filters;
use crate::server::query::{is_true, parse_timestamp};
use crate::{Api, ApiError, DockerProxy};

mod bus;
pub mod difference;
mod docker;
mod message;
pub mod releases;
pub mod tasks;

pub(crate) use self::message::repository_name;
pub use self::message::{Event, Scope};
pub use bus::EventBus;

#[derive(Debug, Deserialize)]
pub(super) struct EventsQuery {
    since: Option<String>,
    until: Option<String>,
    filters: Option<String>,
    tasks: Option<String>,
}

/// The parsed parameters of a request.
#[derive(Debug, Clone)]
struct EventsOptions {
    filters: Filters,
    /// The filters as the client sent them, to be passed to the engine.
    raw_filters: String,
    /// True if the client asked for the events of tasks and releases, which Docker's API lacks.
    has_tasks: bool,
    since: Option<WallTime>,
    until: Option<WallTime>,
}

impl EventsOptions {
    fn parse(query: &EventsQuery) -> Result<Self, ApiError> {
        let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
        let options = Self {
            has_tasks: is_true(query.tasks.as_deref()) || names_a_type(&filters),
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

    /// Returns true if the request has `since` or `until`. Otherwise it gets no past events.
    fn has_range(&self) -> bool {
        self.since.is_some() || self.until.is_some()
    }

    /// Returns true if a past event belongs in the response.
    fn includes_past(&self, event: &Event) -> bool {
        let is_in_range = self.since.is_none_or(|since| event.time >= since)
            && self.until.is_none_or(|until| event.time <= until);
        self.has_range() && is_in_range && self.includes(event)
    }

    fn includes(&self, event: &Event) -> bool {
        (self.has_tasks || ![TASK, RELEASE].contains(&event.kind)) && event.matches(&self.filters)
    }

    /// Returns true if the filters allow events of local scope.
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
        // An engine emits its own events for these.
        if self.backend.engine().is_some() {
            return;
        }

        self.backend.events().publish(Event {
            kind,
            action,
            id: id.to_owned(),
            attributes: [(key.to_owned(), value.to_owned())].into(),
            scope: Scope::Local,
            time: self.backend.now(),
        });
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
    let engine_events = match api.backend.engine() {
        Some(engine) if options.may_be_local() => {
            Some(EngineEvents::new(engine, options.raw_filters.clone()))
        }
        Some(_) | None => None,
    };

    let mut past: Vec<(WallTime, Bytes)> = subscription
        .history
        .iter()
        .filter(|event| options.includes_past(event))
        .map(|event| (event.time, event.to_json_line().into()))
        .collect();
    if let Some(engine_events) = &engine_events
        && options.has_range()
    {
        let until = options.until.unwrap_or(now).min(now);
        past.extend(engine_events.past(options.since, until).await?);
        past.sort_by_key(|(time, _)| *time);
    }
    let past = stream::iter(past).map(|(_, line)| Line::Next(line));
    if options.until.is_some_and(|until| until <= now) {
        return Ok(stream_response(past.boxed()));
    }

    let from_daemon = live(subscription.receiver, options.clone());
    let mut lines = match engine_events {
        Some(engine_events) => {
            let from_engine = engine_events.follow(now).await?.map(Line::Next);
            past.chain(stream::select(from_daemon, from_engine)).boxed()
        }
        None => past.chain(from_daemon).boxed(),
    };

    if let Some(until) = options.until {
        let remaining = Duration::from_nanos(until.0.saturating_sub(now.0));
        lines = lines.take_until(tokio::time::sleep(remaining)).boxed();
    }
    Ok(stream_response(lines))
}

/// Streams this node's events as they happen. Ends if the client falls too far behind.
fn live(events: Receiver<Arc<Event>>, options: EventsOptions) -> impl futures::Stream<Item = Line> {
    stream::unfold((Some(events), options), |(events, options)| async move {
        let mut events = events?;
        loop {
            match events.recv().await {
                Ok(event) if options.includes(&event) => {
                    let line = Line::Next(event.to_json_line().into());
                    return Some((line, (Some(events), options)));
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
    let error =
        format!("this reader was too slow: {missed} events were dropped, and the stream ends here");
    let attributes = [
        ("name".to_owned(), "shoal".to_owned()),
        ("error".to_owned(), error),
    ];

    let event = Event {
        kind: "daemon",
        action: "overflow",
        id: String::new(),
        attributes: attributes.into(),
        scope: Scope::Local,
        time: WallTime::default(),
    };
    event.to_json_line()
}

fn stream_response(lines: BoxStream<'static, Line>) -> Response {
    let bytes = lines.scan(false, |has_ended, line| {
        if *has_ended {
            return std::future::ready(None);
        }
        *has_ended = matches!(line, Line::Last(_));
        let (Line::Next(bytes) | Line::Last(bytes)) = line;
        std::future::ready(Some(bytes))
    });

    let json = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    )];
    (json, Body::from_stream(bytes.map(Ok::<_, io::Error>))).into_response()
}

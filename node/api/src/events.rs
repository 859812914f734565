//! `GET /events`: past events, and new ones as they happen.
//!
//! Cluster events are derived from this node's copy of the replicated state: every node reports them, each when it
//! learns of the change. Container events come from the engine behind this node or, without one, from the node itself.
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
use crate::server::query::moment;
use crate::{Api, ApiError, Engine};

pub mod difference;
mod docker;
mod hub;
mod message;

pub(crate) use self::message::without_version;
pub use self::message::{Event, Scope};
pub use hub::Hub;

#[derive(Debug, Deserialize)]
pub(super) struct EventsQuery {
    since: Option<String>,
    until: Option<String>,
    filters: Option<String>,
}

/// The parsed parameters of a request.
#[derive(Debug, Clone)]
struct Wanted {
    filters: Filters,
    /// The filters as the client sent them, to be passed to the engine.
    text: String,
    since: Option<WallTime>,
    until: Option<WallTime>,
}

impl Wanted {
    fn parse(query: &EventsQuery) -> Result<Self, ApiError> {
        let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
        let wanted = Self {
            filters,
            text: query.filters.clone().unwrap_or_default(),
            since: moment("since", query.since.as_deref())?,
            until: moment("until", query.until.as_deref())?,
        };
        match (wanted.since, wanted.until) {
            (Some(since), Some(until)) if since > until => {
                Err(ApiError::invalid(format!("`since` time ({since}) cannot be after `until` time ({until})")))
            }
            _ => Ok(wanted),
        }
    }

    /// Returns true if a past event belongs to the response. Without `since` and `until`, none does.
    fn is_remembered(&self, event: &Event) -> bool {
        let asked = self.since.is_some() || self.until.is_some();
        let in_time =
            self.since.is_none_or(|since| event.time >= since) && self.until.is_none_or(|until| event.time <= until);
        asked && in_time && event.fits(&self.filters)
    }

    /// Returns true if the filters allow events that concern this node alone.
    fn may_be_local(&self) -> bool {
        self.filters.any("scope", |scope| scope == Scope::Local.name())
    }
}

impl Api {
    /// Reports what a user has done with an image.
    pub(crate) fn tell_of_image(&self, action: &'static str, id: &str, name: &str) {
        self.publish_event("image", action, id, ("name", name));
    }

    /// Reports what a user has done with a volume.
    pub(crate) fn tell_of_volume(&self, action: &'static str, name: &str) {
        self.publish_event("volume", action, name, ("driver", "local"));
    }

    fn publish_event(&self, kind: &'static str, action: &'static str, id: &str, (key, value): (&str, &str)) {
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
pub(super) async fn show(State(api): State<Api>, Query(query): Query<EventsQuery>) -> Result<Response, ApiError> {
    let wanted = Wanted::parse(&query)?;
    let listening = api.backend.events().listen();
    // Events up to this moment are taken from the history, later ones from the live streams.
    let now = api.backend.now();
    let remembered: Vec<(WallTime, Bytes)> = listening
        .before
        .iter()
        .filter(|event| wanted.is_remembered(event))
        .map(|event| (event.time, event.line().into()))
        .collect();
    let engine = api.backend.engine().filter(|_| wanted.may_be_local());
    let behind = engine.map(|engine| EngineEvents::new(engine, wanted.text.clone()));
    let asks_for_past = wanted.since.is_some() || wanted.until.is_some();
    let mut past = remembered;
    if let (Some(behind), true) = (&behind, asks_for_past) {
        past.extend(behind.past(wanted.since, wanted.until.unwrap_or(now).min(now)).await?);
        past.sort_by_key(|(time, _)| *time);
    }
    let past = stream::iter(past).map(|(_, line)| Line::Next(line));
    if wanted.until.is_some_and(|until| until <= now) {
        return Ok(answer(past.boxed()));
    }
    let ours = live(listening.from_now_on, wanted.clone());
    let lines = match behind {
        Some(behind) => {
            let theirs = behind.from(now).await?.map(Line::Next);
            past.chain(stream::select(ours, theirs)).boxed()
        }
        None => past.chain(ours).boxed(),
    };
    Ok(answer(match wanted.until {
        Some(until) => {
            let left = Duration::from_nanos(until.0.saturating_sub(now.0));
            lines.take_until(tokio::time::sleep(left)).boxed()
        }
        None => lines,
    }))
}

/// Streams this node's events as they happen, until the client is too slow.
fn live(events: Receiver<Arc<Event>>, wanted: Wanted) -> impl futures::Stream<Item = Line> {
    stream::unfold((Some(events), wanted), |(events, wanted)| async move {
        let mut events = events?;
        loop {
            match events.recv().await {
                Ok(event) if event.fits(&wanted.filters) => {
                    return Some((Line::Next(event.line().into()), (Some(events), wanted)));
                }
                Ok(_) => {}
                Err(RecvError::Closed) => return None,
                Err(RecvError::Lagged(count)) => {
                    tracing::warn!(count, "dropped a client of /events that read too slowly");
                    return Some((Line::Last(overflow(count).into()), (None, wanted)));
                }
            }
        }
    })
}

/// Returns the last line for a client that was too slow, so that it does not take its events for complete.
fn overflow(missed: u64) -> String {
    let attributes = [
        ("name".to_owned(), "shoal".to_owned()),
        ("error".to_owned(), format!("this reader was too slow: {missed} events are missing, and no more come")),
    ];
    let time = WallTime::default();
    let kind = "daemon";
    let action = "overflow";
    let id = String::new();
    let scope = Scope::Local;
    Event { kind, action, id, attributes: attributes.into(), scope, time }.line()
}

fn answer(lines: BoxStream<'static, Line>) -> Response {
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
    let json = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    (json, Body::from_stream(bytes.map(Ok::<_, io::Error>))).into_response()
}

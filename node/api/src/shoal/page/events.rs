//! Renders the section of the web page about recent events. Pure.

use std::sync::Arc;

use shoal_protocol::WallTime;

use super::cells::ago;
use super::html::Html;
use crate::events::Event;

/// Upper bound on displayed events.
const EVENTS_MAX: usize = 12;

/// The attributes that say why something has happened.
const REASONS: [&str; 3] = ["reason", "cause", "wait"];

/// Renders the latest of the `events`, which are ordered from the oldest.
pub(super) fn render(events: &[Arc<Event>], now: WallTime) -> Html {
    let mut html = Html::default();
    html.section("Recent events").markup("</h2>");
    if events.is_empty() {
        html.markup("<p class=\"quiet\">No events since this daemon started.</p></section>");
        return html;
    }

    // Each step of a release is an event, and the last one says all.
    let runs = events.chunk_by(|one, next| {
        (one.kind, one.action, &one.id) == (next.kind, next.action, &next.id)
    });
    html.markup("<table><tbody>");
    for event in runs.rev().filter_map(<[_]>::last).take(EVENTS_MAX) {
        row(&mut html, event, now);
    }
    html.markup("</tbody></table></section>");
    html
}

fn row(html: &mut Html, event: &Event, now: WallTime) {
    let name = event.attributes.get("name").filter(|name| !name.is_empty());
    html.row(format_args!("{} {}", event.time.0, event.id));
    html.markup("<td class=\"short quiet\">")
        .text(ago(event.time, now))
        .markup("</td><td>");
    html.text(event.kind)
        .markup(" ")
        .text(event.action)
        .markup("</td><td>");

    html.text(name.unwrap_or(&event.id)).markup("<small>");
    for (key, value) in &event.attributes {
        if let Some(key) = key.strip_suffix(".new") {
            html.text(key).markup(": ").text(value).markup(" ");
        } else if REASONS.contains(&key.as_str()) {
            html.message(value).markup(" ");
        }
    }
    html.markup("</small></td></tr>");
}

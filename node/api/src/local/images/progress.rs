//! Docker's JSON progress stream, in which pulls, pushes and imports report to the client.

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::stream::{Stream, StreamExt};
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_protocol::text::units::human_size;

/// Length of a short layer ID.
const SHORT_DIGITS: usize = 12;

/// Width of a progress bar.
const BAR_CHARS: u64 = 50;

/// Returns a response that streams progress as JSON lines.
pub(super) fn progress_response(lines: impl Stream<Item = Value> + Send + 'static) -> Response {
    let lines = lines.map(|line| Ok::<_, std::io::Error>(format!("{line}\r\n")));
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (headers, Body::from_stream(lines)).into_response()
}

pub(super) fn error_line(error: &DriverError) -> Value {
    json!({"errorDetail": {"message": error.to_string()}, "error": error.to_string()})
}

/// Returns the short ID of a layer.
pub(super) fn short_id(digest: &str) -> String {
    digest
        .trim_start_matches("sha256:")
        .chars()
        .take(SHORT_DIGITS)
        .collect()
}

/// Draws a progress bar, such as `[====>    ]  1.2MB/3MB`. Source: Docker Engine, `JSONProgress`.
pub(super) fn progress_bar(bytes: u64, total: u64) -> String {
    let full = bytes
        .saturating_mul(BAR_CHARS)
        .checked_div(total)
        .unwrap_or(BAR_CHARS)
        .min(BAR_CHARS) as usize;
    let empty = BAR_CHARS as usize - full;

    format!(
        "[{}>{}]  {}/{}",
        "=".repeat(full),
        " ".repeat(empty),
        human_size(bytes),
        human_size(total)
    )
}

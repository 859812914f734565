//! Docker's JSON progress stream, in which pulls, pushes and imports report to the client.

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::stream::{Stream, StreamExt};
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_protocol::units::human_size;

/// Number of digits by which Docker names a layer.
const SHORT_DIGITS: usize = 12;

/// Width of a bar that shows how much of a layer has arrived.
const BAR_CHARS: u64 = 50;

/// Returns the response in which Docker tells of its progress.
pub(crate) fn in_lines(lines: impl Stream<Item = Value> + Send + 'static) -> Response {
    let lines = lines.map(|line| Ok::<_, std::io::Error>(format!("{line}\r\n")));
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}

pub(crate) fn failure(error: &DriverError) -> Value {
    json!({"errorDetail": {"message": error.to_string()}, "error": error.to_string()})
}

/// Returns the name of a layer in these lines.
pub(crate) fn short(digest: &str) -> String {
    digest.trim_start_matches("sha256:").chars().take(SHORT_DIGITS).collect()
}

/// Draws how much has arrived, such as `[====>    ]  1.2MB/3MB`. Source: Docker Engine, `JSONProgress`.
pub(crate) fn bar(bytes: u64, total: u64) -> String {
    let full = bytes.saturating_mul(BAR_CHARS).checked_div(total).unwrap_or(BAR_CHARS).min(BAR_CHARS) as usize;
    let empty = BAR_CHARS as usize - full;
    format!("[{}>{}]  {}/{}", "=".repeat(full), " ".repeat(empty), human_size(bytes), human_size(total))
}

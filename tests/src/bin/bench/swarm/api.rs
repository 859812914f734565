//! Requests to Docker's API, for benchmarks that drive Swarm and shoal in the same way.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::wait::scaled_timeout;

/// Timeout of a request. Swarm's managers take longer while they have no leader.
pub(crate) const API_WAIT: Duration = Duration::from_secs(2);

/// Sends a request to an engine. Returns its answer, or null if that is empty. Fails if the status is not 2xx.
pub(crate) fn call(
    socket: &Path,
    method: &str,
    path: &str,
    body: &Value,
    limit: Duration,
) -> Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let answer = http::unix(socket, method, path, &body, scaled_timeout(limit))?;
    let said = String::from_utf8_lossy(&answer.body);
    ensure!(
        (200..300).contains(&answer.status),
        "{method} {path}: {} {}",
        answer.status,
        said.trim()
    );
    if said.trim().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_str(&said).with_context(|| format!("{method} {path}: not JSON"))
}

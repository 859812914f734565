//! The allowlist of read-only sockets: the state of the cluster and of this node's containers, but no secrets, tokens,
//! container files or exec. Pure.
//!
//! Paths that are not listed are rejected, so a new route is closed by default.

use axum::http::{Method, StatusCode};

use crate::ApiError;

/// The allowed paths, without the API version. `*` matches one segment; `**` matches an image name of any number of
/// segments.
///
/// As in the whole API, secrets expose their names and labels, never their data. The tokens in `/swarm` are left out.
const ALLOWED_PATHS: [&str; 48] = [
    "/",
    "/shoal/data",
    "/shoal/disks",
    "/shoal/images",
    "/shoal/links",
    "/shoal/page",
    "/shoal/page/log/*",
    "/shoal/routes",
    "/shoal/routes/ca",
    "/shoal/services/*/logs",
    "/shoal/services/*/rebalance",
    "/shoal/stats",
    "/shoal/status",
    "/shoal/status/if-lost",
    "/shoal/upgrade",
    "/shoal/volumes",
    "/_ping",
    "/configs",
    "/configs/*",
    "/containers/json",
    "/containers/*/json",
    "/containers/*/logs",
    "/containers/*/stats",
    "/containers/*/top",
    "/events",
    "/images/json",
    "/images/**/history",
    "/images/**/json",
    "/info",
    "/metrics",
    "/networks",
    "/networks/*",
    "/nodes",
    "/nodes/*",
    "/plugins",
    "/secrets",
    "/secrets/*",
    "/services",
    "/services/*",
    "/services/*/logs",
    "/swarm",
    "/system/df",
    "/tasks",
    "/tasks/*",
    "/tasks/*/logs",
    "/version",
    "/volumes",
    "/volumes/*",
];

/// Rejects a request that is not allowed on a read-only socket; `path` has no version.
pub(super) fn check(method: &Method, path: &str) -> Result<(), ApiError> {
    let reason = if !matches!(*method, Method::GET | Method::HEAD) {
        "this request may change something"
    } else if !ALLOWED_PATHS
        .iter()
        .any(|pattern| matches_pattern(path, pattern))
    {
        "it does not expose tokens, keys, container files or exec"
    } else {
        return Ok(());
    };

    let text = format!(
        "{method} {path}: this socket only reads, and {reason}; use a socket from --host, or an ssh key without --read-only"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, text))
}

fn matches_pattern(path: &str, pattern: &str) -> bool {
    if let Some((before, after)) = pattern.split_once("**") {
        let name = path
            .strip_prefix(before)
            .and_then(|rest| rest.strip_suffix(after));
        return name.is_some_and(|name| !name.is_empty());
    }

    let mut parts = path.split('/');
    let mut wanted = pattern.split('/');
    loop {
        match (parts.next(), wanted.next()) {
            (None, None) => return true,
            (Some(part), Some("*")) if !part.is_empty() => {}
            (Some(part), Some(wanted)) if part == wanted => {}
            _ => return false,
        }
    }
}

//! What a socket that only reads answers: the state of the cluster and of this node's containers, without secrets,
//! tokens, files of containers and programs in them. Pure.
//!
//! Everything is refused that is not listed, so a new path is closed until somebody has thought about it.

use axum::http::{Method, StatusCode};

use crate::ApiError;

/// The paths that are open, without the API version. `*` stands for one part of a path, `**` for the name of an image,
/// which has any number.
///
/// Secrets have names and labels here, and never data, as in the whole API. The tokens in `/swarm` are left out.
const OPEN: [&str; 40] = [
    "/",
    "/shoal/images",
    "/shoal/page",
    "/shoal/page/log/*",
    "/shoal/stats",
    "/shoal/status",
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

/// Refuses a request that a socket which only reads does not answer; `path` has no version.
pub(crate) fn check(method: &Method, path: &str) -> Result<(), ApiError> {
    let refusal = |why: &str| {
        let text = format!("{method} {path}: this socket only reads, and {why}; use one that --host names");
        Err(ApiError::new(StatusCode::FORBIDDEN, text))
    };
    if !matches!(*method, Method::GET | Method::HEAD) {
        return refusal("this request may change something");
    }
    if !OPEN.iter().any(|open| is_like(path, open)) {
        return refusal("it gives out no tokens, keys, files or programs of containers");
    }
    Ok(())
}

fn is_like(path: &str, open: &str) -> bool {
    if let Some((before, after)) = open.split_once("**") {
        let name = path.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
        return name.is_some_and(|name| !name.is_empty());
    }
    let mut parts = path.split('/');
    let mut wanted = open.split('/');
    loop {
        match (parts.next(), wanted.next()) {
            (None, None) => return true,
            (Some(part), Some("*")) if !part.is_empty() => {}
            (Some(part), Some(wanted)) if part == wanted => {}
            _ => return false,
        }
    }
}

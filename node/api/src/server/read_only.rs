//! The allowlist of read-only sockets: the state of the cluster and of this node's containers, but no secrets, tokens,
//! container files or exec. Pure.
//!
//! Paths that are not listed are rejected, so a new route is closed by default.

use axum::extract::Query;
use axum::http::{Method, StatusCode, Uri};

use crate::ApiError;

/// The allowed paths, without the API version. `*` matches one segment; `**` matches an image name of any number of
/// segments.
///
/// As in the whole API, secrets expose their names and labels, never their data. The tokens in `/swarm` are left out.
const ALLOWED_PATHS: [&str; 52] = [
    "/",
    "/shoal/data",
    "/shoal/disks",
    "/shoal/images",
    "/shoal/links",
    "/shoal/page",
    "/shoal/page/log/*",
    "/shoal/release/state",
    "/shoal/routes",
    "/shoal/routes/ca",
    "/shoal/routes/log",
    "/shoal/services/*/logs",
    "/shoal/services/*/rebalance",
    "/shoal/stacks/*",
    "/shoal/stacks/*/releases",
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

/// Rejects the arguments of `ps` that could show the environment of a process, with its variables from secrets.
pub(super) fn check_query(uri: &Uri) -> Result<(), ApiError> {
    if !uri.path().ends_with("/top") {
        return Ok(());
    }
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri)
        .map_err(|error| ApiError::invalid(error.body_text()))?;
    if pairs
        .iter()
        .all(|(_, arguments)| hides_environment(arguments))
    {
        return Ok(());
    }

    let text = "this socket only reads, and these arguments of ps may show secrets; use '-ef', 'aux' or '-eo COLUMNS'";
    Err(ApiError::new(StatusCode::FORBIDDEN, text))
}

/// The BSD option `e` shows the environment, and `ps` reads options with a dash as BSD's if they are invalid otherwise.
fn hides_environment(arguments: &str) -> bool {
    match Vec::from_iter(arguments.split_whitespace())[..] {
        ["-e" | "-ef" | "-eF" | "-el" | "-elf" | "-eLf" | "-efww"] => true,
        ["-o" | "-eo" | "o" | "axo" | "-axo", columns] | ["-e", "-o", columns] => {
            !columns.contains("env")
        }
        _ => !arguments.contains('e'),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_may_not_show_the_environment() {
        for (arguments, is_allowed) in [
            ("", true),
            ("aux", true),
            ("-eo+pid,user", true),
            ("auxe", false),
            ("-e+-x", false),
            ("-o+pid,environ", false),
            ("aux&ps_args=%65", false),
        ] {
            let uri = format!("/containers/web/top?ps_args={arguments}");
            assert_eq!(
                check_query(&uri.parse().unwrap()).is_ok(),
                is_allowed,
                "{arguments}"
            );
        }
    }
}

//! Routes a request to this daemon's handlers or to the Docker Engine, by an allowlist of paths. Pure.
//!
//! The engine gets only listed paths, and only if every parser reads them in the same way: an engine that normalizes
//! `/containers/../swarm/init` to `/swarm/init` must not get that path.

use axum::http::Method;
use percent_encoding::percent_decode_str;

use crate::ApiError;

/// First segments of the paths that the engine serves. All other paths belong to the cluster, even if the engine knows
/// them.
const ENGINE_PREFIXES: [&str; 12] = [
    "auth",
    "build",
    "commit",
    "containers",
    "distribution",
    "exec",
    "grpc",
    "images",
    "plugins",
    "session",
    "system",
    "volumes",
];

/// The methods that are forwarded to the engine.
const ENGINE_METHODS: [Method; 5] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::DELETE,
];

/// The part of the system that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// This node, from the replicated state and its own status.
    Cluster,
    /// The Docker Engine.
    Engine,
    /// This node for the cluster's objects, and the engine for the rest. Applies to networks.
    Both,
}

/// Returns the target of a request; `path` has no version. Fails for an ambiguous engine path.
pub fn target(method: &Method, path: &str) -> Result<Target, ApiError> {
    if !ENGINE_METHODS.contains(method) {
        return Ok(Target::Cluster);
    }

    let relative = path.strip_prefix('/').unwrap_or_default();
    let target = match relative.split('/').next().unwrap_or_default() {
        "networks" => Target::Both,
        first if ENGINE_PREFIXES.contains(&first) => Target::Engine,
        _ => return Ok(Target::Cluster),
    };

    if is_ambiguous(relative) {
        return Err(ApiError::invalid(format!("the path {path} is ambiguous")));
    }
    Ok(target)
}

/// Returns true if a relative path has a malformed escape, an empty or dot segment, or a control character.
fn is_ambiguous(path: &str) -> bool {
    let Some(decoded) = percent_decoded(path) else {
        return true;
    };
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    segments.any(|segment| matches!(segment, b"" | b"." | b".."))
        || decoded.iter().any(u8::is_ascii_control)
}

/// Decodes `%XX`; `None` if a percent sign is not followed by two hexadecimal digits.
fn percent_decoded(text: &str) -> Option<Vec<u8>> {
    for escape in text.split('%').skip(1) {
        let digits = escape.bytes().take(2).filter(u8::is_ascii_hexdigit);
        if digits.count() != 2 {
            return None;
        }
    }
    Some(percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_image_and_volume_paths_go_to_the_engine() {
        for path in [
            "/containers/json",
            "/containers/web.1.x/exec",
            "/images/registry:5000/lab/web:1/json",
            "/images/shoal%2Fwhoami%3Alatest",
            "/exec/ab/start",
            "/build",
            "/session",
            "/system/df",
            "/distribution/lab/web:1/json",
            "/volumes/swarm",
            "/containers/a%20b/json",
            "/containers/%252e%252e/json",
            "/containers/...",
        ] {
            assert_eq!(target(&Method::GET, path), Ok(Target::Engine), "{path}");
        }
        assert_eq!(target(&Method::GET, "/networks"), Ok(Target::Both));
        assert_eq!(target(&Method::DELETE, "/networks/init"), Ok(Target::Both));
    }

    #[test]
    fn no_path_of_the_swarm_reaches_the_engine() {
        for path in [
            "/swarm/init",
            "/swarm",
            "/%73warm/init",
            "/nodes",
            "/services/create",
            "/tasks",
            "/secrets/create",
            "/configs",
            "/info",
            "/version",
            "/events",
            "/_ping",
            "/",
            "",
            "*",
            "//swarm/init",
            "//containers/json",
            "/./swarm/init",
            "/v1.41/swarm/init",
            "/v1/containers/json",
            "/v1.41.1/swarm/init",
            "/containers%2Fjson",
            "/containersx",
            "/Containers/json",
        ] {
            assert_eq!(target(&Method::POST, path), Ok(Target::Cluster), "{path}");
        }
        for path in [
            "/containers/../swarm/init",
            "/containers/..",
            "/containers/./json",
            "/containers/%2e%2e/swarm/init",
            "/containers/%2E./swarm/init",
            "/containers/..%2fswarm%2finit",
            "/containers/..%5cswarm%5cinit",
            "/containers/%2e%2e%2fswarm/init",
            "/containers//json",
            "/containers/",
            "/images/x/..%2F..%2Fswarm/init",
            "/containers/%",
            "/containers/%zz/json",
            "/containers/%0d%0a/json",
            "/containers/a%00/json",
            "/networks/../swarm/init",
        ] {
            let refused = target(&Method::POST, path).unwrap_err();
            assert_eq!(refused.status.as_u16(), 400, "{path}");
        }
        assert_eq!(
            target(&Method::CONNECT, "/containers/json"),
            Ok(Target::Cluster)
        );
        assert_eq!(
            target(&Method::OPTIONS, "/containers/json"),
            Ok(Target::Cluster)
        );
    }
}

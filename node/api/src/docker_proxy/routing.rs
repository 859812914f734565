//! Routes a request to this daemon's handlers or to the Docker Engine, by an allowlist of paths. Pure.
//!
//! The engine gets only listed paths, and only if every parser reads them in the same way: an engine that takes
//! `/containers/../swarm/init` for `/swarm/init` must not get that path.

use axum::http::Method;
use percent_encoding::percent_decode_str;

use crate::ApiError;

/// First segments of the paths that the engine answers. All other paths belong to the cluster, even if the engine knows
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

/// The part of the system that answers a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// This node answers, from the replicated state and its own status.
    Cluster,
    /// The Docker Engine answers.
    Engine,
    /// This node answers for the cluster's objects and asks the engine for the rest: networks.
    Both,
}

/// Returns the target of a request; `path` has no version. Fails for an ambiguous engine path.
pub fn target(method: &Method, path: &str) -> Result<Target, ApiError> {
    let rest = path.strip_prefix('/').unwrap_or_default();
    let first = rest.split('/').next().unwrap_or_default();
    let methods = [
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
    ];
    let target = match first {
        _ if !methods.contains(method) => Target::Cluster,
        "networks" => Target::Both,
        first if ENGINE_PREFIXES.contains(&first) => Target::Engine,
        _ => Target::Cluster,
    };
    if target == Target::Cluster {
        return Ok(target);
    }
    let plain = percent_decoded(rest).is_some_and(|decoded| {
        let parts = || decoded.split(|byte| matches!(byte, b'/' | b'\\'));
        parts().all(|part| !matches!(part, b"" | b"." | b".."))
            && !decoded.iter().any(u8::is_ascii_control)
    });
    if plain {
        Ok(target)
    } else {
        Err(ApiError::invalid(format!("the path {path} is ambiguous")))
    }
}

/// Decodes `%XX`; `None` if a per cent sign is not followed by two hexadecimal digits.
fn percent_decoded(text: &str) -> Option<Vec<u8>> {
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%')
        .skip(1)
        .all(is_escape)
        .then(|| percent_decode_str(text).collect())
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

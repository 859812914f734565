//! The fallback handler: returns an explicit error for the calls of Docker's API that shoal does not support.

use axum::http::{Method, StatusCode, Uri};

use crate::ApiError;

/// First segments of Docker's paths, with the feature that they belong to.
const DOCKER_FEATURES: [(&str, &str); 14] = [
    ("configs", "this operation on configs"),
    ("containers", "this operation on containers"),
    ("exec", "this operation on exec"),
    ("images", "this operation on images"),
    ("networks", "this operation on networks"),
    ("nodes", "this operation on nodes"),
    ("plugins", "plugin"),
    ("secrets", "this operation on secrets"),
    ("services", "this operation on services"),
    ("swarm", "this operation on the swarm"),
    ("system", "system"),
    ("tasks", "this operation on tasks"),
    ("volumes", "this operation on volumes"),
    ("checkpoints", "checkpoint"),
];

/// Serves the requests that no other handler accepts.
pub(crate) async fn fallback(method: Method, uri: Uri) -> ApiError {
    let first = uri.path().split('/').nth(1).unwrap_or_default();
    if matches!(first, "build" | "grpc" | "session") {
        let instead = "build the image elsewhere, then push it or use 'shoal image load --all'";
        return ApiError::unsupported_with_hint("building images without Docker Engine", instead);
    }

    match DOCKER_FEATURES.iter().find(|(part, _)| *part == first) {
        Some((_, what)) => {
            let message = format!("{what} is not supported yet ({method} {})", uri.path());
            ApiError::new(StatusCode::NOT_IMPLEMENTED, message)
        }
        None => ApiError::new(StatusCode::NOT_FOUND, "page not found"),
    }
}

//! Limits the size of request bodies, and names the limit in the refusal.

use std::fmt::Display;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::middleware::map_response_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use shoal_protocol::text::units::bytes_size;

use crate::{Api, ApiError};

/// Sets the limit of all routes that have none of their own.
pub(crate) fn by_default(bytes_max: usize, routes: Router<Api>) -> Router<Api> {
    routes.layer((
        map_response_with_state(bytes_max, name_limit),
        DefaultBodyLimit::max(bytes_max),
    ))
}

/// Sets the limit of one route.
pub(crate) fn at_most(bytes_max: usize, route: MethodRouter<Api>) -> MethodRouter<Api> {
    route.layer((
        map_response_with_state(bytes_max, name_limit),
        DefaultBodyLimit::max(bytes_max),
    ))
}

/// Replaces the refusal of an extractor, which is plain text. Our own errors are JSON, and name their limit already.
async fn name_limit(State(bytes_max): State<usize>, response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_plain = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    if response.status() != StatusCode::PAYLOAD_TOO_LARGE || !is_plain {
        return response;
    }

    too_large(bytes_max).into_response()
}

/// Returns the error for a body that a handler has failed to read itself. `bytes_max` is the limit of its route.
pub(crate) fn unreadable(rejection: impl IntoResponse + Display, bytes_max: usize) -> ApiError {
    let text = rejection.to_string();
    match rejection.into_response().status() {
        StatusCode::PAYLOAD_TOO_LARGE => too_large(bytes_max),
        status => ApiError::new(status, text),
    }
}

fn too_large(bytes_max: usize) -> ApiError {
    let message = format!(
        "the request is larger than its limit of {}",
        bytes_size(bytes_max as u64)
    );
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}

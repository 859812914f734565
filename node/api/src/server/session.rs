//! `/shoal/session`: gives a connection the name of an ssh key, and may make it read-only.
//!
//! The key's forced command sends this as the first request, before it relays anything from the key's holder. It can
//! be sent only once and never adds a right, so the holder can neither rename nor widen the session.

use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::extract::{Query, Request};
use axum::http::{Extensions, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;

use crate::ApiError;

pub(super) const PATH: &str = "/shoal/session";
const NAME_BYTES_MAX: usize = 64;

/// The state of one connection. The listener adds it to each request's extensions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Session(Arc<OnceLock<Key>>);

/// What the forced command of an ssh key says about it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Key {
    /// Empty if it has none.
    pub(super) name: String,
    pub(super) read_only: bool,
}

/// Returns the key through which a request has arrived.
pub(super) fn key(extensions: &Extensions) -> Option<&Key> {
    extensions.get::<Session>()?.0.get()
}

/// `GET` returns the name of the key; `POST ?name=NAME&readOnly=BOOL` sets the key.
pub(super) fn respond(request: &Request) -> Result<Response, ApiError> {
    if request.method() != Method::POST {
        let name = key(request.extensions()).map_or("", |key| &key.name);
        return Ok(Json(json!({"Name": name})).into_response());
    }

    let Query(key) = Query::<Key>::try_from_uri(request.uri())
        .map_err(|error| ApiError::invalid(error.body_text()))?;
    if key.name.len() > NAME_BYTES_MAX || key.name.contains(char::is_control) {
        return Err(ApiError::invalid(format!(
            "the name of a key must have at most {NAME_BYTES_MAX} bytes, and no control characters"
        )));
    }

    match request
        .extensions()
        .get::<Session>()
        .map(|session| session.0.set(key))
    {
        Some(Ok(())) => Ok(StatusCode::NO_CONTENT.into_response()),
        Some(Err(_)) | None => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "this connection already has a key",
        )),
    }
}

//! `docker save`: streams images as a tar archive. Source: Docker Engine API v1.50, `ImageGet` and `ImageGetAll`.

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::{Api, ApiError};

/// `GET /images/get`.
pub(super) async fn save_all(
    State(api): State<Api>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, ApiError> {
    let names = query
        .into_iter()
        .filter(|(key, _)| key == "names")
        .map(|(_, name)| name)
        .collect();
    save(&api, names).await
}

/// `GET /images/{name}/get`.
pub(super) async fn save(api: &Api, names: Vec<String>) -> Result<Response, ApiError> {
    if names.is_empty() {
        return Err(ApiError::invalid("name at least one image to save"));
    }

    let archive = api.backend.inventory().await?.save(names).await?;
    let headers = [(header::CONTENT_TYPE, "application/x-tar")];
    Ok((headers, Body::from_stream(archive)).into_response())
}

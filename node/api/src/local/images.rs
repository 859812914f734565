//! The routes below `/images`, and the handlers that list, inspect, tag and remove images.

use std::cmp::Ordering;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::{DriverError, RemovedImage};
use shoal_protocol::docker_api::Image;

use self::commit::CommitQuery;
use self::pull::CreateQuery;
use crate::server::filters::Filters;
use crate::server::query::is_true;
use crate::{Api, ApiError, render};

mod commit;
pub(crate) mod load;
mod progress;
mod pull;
mod push;
mod save;

/// Returns the routes of images.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/images/json", get(list))
        .route(
            "/images/load",
            post(load::load).layer(DefaultBodyLimit::disable()),
        )
        .route("/images/create", post(create))
        .route("/images/get", get(save::save_all))
        .route("/images/{*name}", delete(remove).get(inspect).post(tag))
        .route("/commit", post(commit::commit))
}

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    filters: Option<String>,
}

/// `GET /images/json`, and `GET /shoal/images?node=NODE`.
pub(crate) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Json<Vec<Image>>, ApiError> {
    let filters = Filters::parse(
        query.filters.as_deref(),
        &["before", "dangling", "label", "reference", "since"],
    )?;
    let mut images = api.backend.images().await?;

    for (key, order) in [("before", Ordering::Less), ("since", Ordering::Greater)] {
        for name in filters.values(key) {
            let inventory = api.backend.inventory().await?;
            let created = inventory.image(&name).await?.info.created;
            images.retain(|image| image.created.cmp(&created) == order);
        }
    }

    if !filters.values("label").is_empty() {
        let mut labelled = api.backend.inventory().await?.image_details().await?;
        labelled.retain(|image| filters.labels("label", &image.labels()));
        images.retain(|image| labelled.iter().any(|other| other.info.id == image.id));
    }

    images.retain(|image| {
        filters.any("dangling", |wanted| {
            is_true(Some(wanted)) == image.tags.is_empty()
        })
    });

    // Scripts remove what is listed, so an image's tags that do not match are left out.
    images.retain_mut(|image| {
        image
            .tags
            .retain(|tag| filters.any("reference", |wanted| matches_reference(tag, wanted)));
        !image.tags.is_empty() || filters.values("reference").is_empty()
    });
    Ok(Json(images.iter().map(render::image_summary).collect()))
}

/// Returns true if a pattern matches a tag or its repository. As in Go's `path.Match`, `*` and `?` do not match `/`.
fn matches_reference(tag: &str, pattern: &str) -> bool {
    let pattern = regex::escape(pattern)
        .replace(r"\*", "[^/]*")
        .replace(r"\?", "[^/]");
    let repository = tag
        .rsplit_once(':')
        .map_or(tag, |(repository, _)| repository);
    Regex::new(&format!("^{pattern}$"))
        .is_ok_and(|pattern| pattern.is_match(tag) || pattern.is_match(repository))
}

/// `POST /images/create`, which pulls an image or imports one.
async fn create(
    State(api): State<Api>,
    Query(pairs): Query<Vec<(String, String)>>,
    Query(query): Query<CreateQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    query.check_platform()?;
    if pairs
        .iter()
        .any(|(name, value)| name == "fromSrc" && !value.is_empty())
    {
        return commit::import(&api, &CommitQuery(pairs), body).await;
    }
    pull::pull(&api, &query, &headers).await
}

/// `GET /images/{name}/json`, `/history` and `/get`.
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(path): Path<String>,
) -> Result<Response, ApiError> {
    if let Some(name) = path.strip_suffix("/get") {
        return save::save(&api, vec![name.to_owned()]).await;
    }
    if let Some(name) = path.strip_suffix("/history") {
        let image = api.backend.inventory().await?.image(name).await?;
        return Ok(Json(render::image_history(&image)).into_response());
    }
    if path == "search" {
        return Err(ApiError::unsupported_with_hint(
            "searching a registry without Docker Engine",
            "use the registry's web page",
        ));
    }

    let Some(name) = path.strip_suffix("/json") else {
        return Err(ApiError::unsupported(&format!(
            "this operation on images (GET /images/{path})"
        )));
    };
    let image = match api.backend.inventory().await?.image(name).await {
        Err(DriverError::NoSuchImage { .. }) => {
            let message = format!("no such image: {name}: No such image: {name}");
            return Err(ApiError::new(StatusCode::NOT_FOUND, message));
        }
        image => image?,
    };
    Ok(Json(render::image(&image)).into_response())
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct TagQuery {
    repo: String,
    tag: String,
}

/// `POST /images/{name}/tag` and `/push`.
pub(crate) async fn tag(
    State(api): State<Api>,
    Path(path): Path<String>,
    Query(TagQuery { repo, tag }): Query<TagQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if let Some(name) = path.strip_suffix("/push") {
        return push::push(&api, name, &tag, &headers).await;
    }

    let Some(image) = path.strip_suffix("/tag") else {
        return Err(ApiError::unsupported(&format!(
            "this operation on images (POST /images/{path})"
        )));
    };

    let name = if tag.is_empty() {
        repo
    } else {
        format!("{repo}:{tag}")
    };
    api.backend.inventory().await?.tag(image, &name).await?;
    api.emit_image_event("tag", &api.image_id(&name).await, &name);
    Ok(StatusCode::CREATED.into_response())
}

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveQuery {
    force: Option<String>,
}

/// `DELETE /images/{name}`. With `force=1`, the image is removed even if stopped containers use it.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<Json<Value>, ApiError> {
    let removed = api
        .remove_image(&name, is_true(query.force.as_deref()))
        .await?;
    Ok(Json(delete_response(&removed).collect()))
}

/// Returns the `Untagged` and `Deleted` items of Docker's response.
pub(crate) fn delete_response(removed: &RemovedImage) -> impl Iterator<Item = Value> {
    let untagged = removed
        .untagged
        .iter()
        .map(|reference| json!({"Untagged": reference}));
    untagged.chain(removed.deleted.iter().map(|id| json!({"Deleted": id})))
}

impl Api {
    pub(crate) async fn remove_image(
        &self,
        name: &str,
        force: bool,
    ) -> Result<RemovedImage, DriverError> {
        let id = self.image_id(name).await;
        let removed = self.backend.remove_image(name, force).await?;

        for _ in &removed.untagged {
            self.emit_image_event("untag", &id, &id);
        }
        if removed.deleted.is_some() {
            self.emit_image_event("delete", &id, &id);
        }
        Ok(removed)
    }

    /// Returns the ID of an image, for an event. Falls back to the name if the image was removed in the meantime.
    async fn image_id(&self, name: &str) -> String {
        if let Ok(inventory) = self.backend.inventory().await
            && let Ok(image) = inventory.image(name).await
        {
            return image.info.id;
        }
        name.to_owned()
    }
}

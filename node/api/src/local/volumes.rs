//! `docker volume`: lists, creates, inspects, removes and prunes the volumes of this node.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::volumes::{LABEL_ANONYMOUS, VolumeRemoval, VolumeSettings};
use shoal_protocol::volume::LABEL_SET_ASIDE;

use super::prune;
use crate::server::filters::Filters;
use crate::server::query::{self, is_true};
use crate::{Api, ApiError, render};

/// The supported filter keys of listings.
const FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    filters: Option<String>,
}

/// `GET /volumes`.
pub(crate) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    let store = api.backend.volumes().await?;
    let mut volumes = store.volumes(false).await?;
    let users = if filters.values("dangling").is_empty() {
        Vec::new()
    } else {
        store.volume_users().await?
    };

    volumes.retain(|volume| {
        let is_used = users.iter().any(|user| user.volumes.contains(&volume.name));
        filters.matches("name", &volume.name)
            && filters.any("dangling", |dangling| is_true(Some(dangling)) != is_used)
            && filters.any("driver", |driver| driver == "local")
            && filters.labels("label", &volume.settings.labels)
    });

    let volumes: Vec<Value> = volumes
        .iter()
        .map(|volume| render::volume(volume, None))
        .collect();
    Ok(Json(json!({"Volumes": volumes, "Warnings": null})))
}

/// `GET /volumes/{name}`.
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let volumes = api.backend.volumes().await?.volumes(false).await?;
    match volumes.iter().find(|volume| volume.name == name) {
        Some(volume) => Ok(Json(render::volume(volume, None))),
        None => Err(no_such_volume(&name)),
    }
}

fn no_such_volume(name: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, format!("get {name}: no such volume"))
}

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveQuery {
    force: Option<String>,
}

/// `DELETE /volumes/{name}`. With `force=1`, a missing volume is not an error.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    remove_local(&api, &name, is_true(query.force.as_deref())).await
}

pub(crate) async fn remove_local(
    api: &Api,
    name: &str,
    may_be_missing: bool,
) -> Result<StatusCode, ApiError> {
    match api.backend.volumes().await?.remove_volume(name).await? {
        VolumeRemoval::Removed => {
            api.emit_volume_event("destroy", name);
            Ok(StatusCode::NO_CONTENT)
        }
        VolumeRemoval::Missing if may_be_missing => Ok(StatusCode::NO_CONTENT),
        VolumeRemoval::Missing => Err(no_such_volume(name)),
        VolumeRemoval::InUse(containers) => {
            let message = format!(
                "remove {name}: volume is in use - [{}]",
                containers.join(", ")
            );
            Err(ApiError::new(StatusCode::CONFLICT, message))
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateRequest {
    name: String,
    driver: String,
    driver_opts: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

/// `POST /volumes/create`. Without a name in the request, the volume is named with 64 random hexadecimal digits.
pub(crate) async fn create(
    State(api): State<Api>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let request: CreateRequest = query::json_body(&body)?;
    if !matches!(&*request.driver, "" | "local") {
        let message = format!(
            "create {}: error looking up volume plugin {}: plugin not found",
            request.name, request.driver
        );
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    }

    let mut settings = VolumeSettings {
        labels: request.labels,
        options: request.driver_opts,
    };
    let name = if request.name.is_empty() {
        settings
            .labels
            .insert(LABEL_ANONYMOUS.to_owned(), String::new());
        hex::encode(rand::random::<[u8; 32]>())
    } else {
        request.name
    };

    let store = api.backend.volumes().await?;
    let volume = store.create_volume(&name, &settings).await?;
    api.emit_volume_event("create", &name);
    api.announce_volume(&name, &volume.settings).await;
    Ok((StatusCode::CREATED, Json(render::volume(&volume, None))))
}

/// `POST /volumes/prune`: removes the volumes that no container and no service uses. As with Docker, named volumes need
/// the filter `all=true`.
pub(crate) async fn prune(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &["all", "label", "label!"])?;
    let includes_named =
        !filters.values("all").is_empty() && filters.any("all", |all| is_true(Some(all)));
    let volumes = api.backend.volumes().await?;
    let is_selected = prune::predicate(&filters, api.backend.now())?;

    let found = volumes.volumes(false).await?;
    let names = found.iter().map(|volume| volume.name.clone()).collect();
    let protected = api.protected_volumes(names).await?;

    let mut removed = Vec::new();
    let mut bytes = 0;
    for volume in found {
        let labels = &volume.settings.labels;
        let is_prunable = labels.contains_key(LABEL_ANONYMOUS)
            || (includes_named && !labels.contains_key(LABEL_SET_ASIDE));
        if protected.contains(&volume.name) || !is_prunable || !is_selected(volume.created, labels)
        {
            continue;
        }

        let name = volume.name.clone();
        let measured = tokio::task::spawn_blocking(|| volume.measured()).await;
        if volumes.remove_volume(&name).await? == VolumeRemoval::Removed {
            if let Ok(Ok(volume)) = measured {
                bytes += volume.bytes.unwrap_or_default();
            }
            tracing::debug!(volume = %name, "pruned a volume");
            api.emit_volume_event("destroy", &name);
            removed.push(name);
        }
    }

    Ok(Json(
        json!({"VolumesDeleted": removed, "SpaceReclaimed": bytes}),
    ))
}

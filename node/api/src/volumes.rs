//! API routes for named volumes.
//!
//! This module answers Docker's own requests, which concern the volumes of this node, if no Docker engine does. The
//! submodules serve shoal's requests for the volumes of all nodes, and move volumes between nodes.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::filters::Filters;
use super::query::{self, is_on};
use super::{Api, ApiError, render};

use shoal_containers::driver::volumes::{VolumeRemoval, VolumeSettings};

mod between;
mod everywhere;
mod moving;

pub use between::COPY_HEADER;
pub(super) use between::{confirm, decline, files, finish, give, offer, take};
pub(super) use everywhere::{
    archive, copy, create as create_on, list as list_all, pass_to_node, remove as remove_on, restore,
};
pub(super) use moving::{move_service, move_volume};

/// The supported filter keys of listings.
const FILTERS: [&str; 3] = ["driver", "label", "name"];

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

/// `GET /volumes`.
pub(super) async fn list(State(api): State<Api>, Query(query): Query<ListQuery>) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    let mut volumes = api.backend.volumes().await?.volumes(false).await?;
    volumes.retain(|volume| {
        filters.matches("name", &volume.name)
            && filters.any("driver", |driver| driver == "local")
            && filters.labels("label", &volume.settings.labels)
    });
    let volumes: Vec<Value> = volumes.iter().map(|volume| render::volume(volume, None)).collect();
    Ok(Json(json!({"Volumes": volumes, "Warnings": null})))
}

/// `GET /volumes/{name}`.
pub(super) async fn inspect(State(api): State<Api>, Path(name): Path<String>) -> Result<Json<Value>, ApiError> {
    let volumes = api.backend.volumes().await?.volumes(false).await?;
    let found = volumes.iter().find(|volume| volume.name == name);
    let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("get {name}: no such volume"));
    found.map(|volume| Json(render::volume(volume, None))).ok_or_else(missing)
}

#[derive(Debug, Deserialize)]
pub(super) struct RemoveQuery {
    force: Option<String>,
}

/// `DELETE /volumes/{name}`. With `force=1`, a missing volume is no error.
pub(super) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    remove_here(&api, &name, is_on(query.force.as_deref())).await
}

async fn remove_here(api: &Api, name: &str, may_be_missing: bool) -> Result<StatusCode, ApiError> {
    match api.backend.volumes().await?.remove_volume(name).await? {
        VolumeRemoval::Removed => Ok(StatusCode::NO_CONTENT),
        VolumeRemoval::Missing if may_be_missing => Ok(StatusCode::NO_CONTENT),
        VolumeRemoval::Missing => Err(ApiError::new(StatusCode::NOT_FOUND, format!("get {name}: no such volume"))),
        VolumeRemoval::InUse(containers) => {
            let message = format!("remove {name}: volume is in use - [{}]", containers.join(", "));
            Err(ApiError::new(StatusCode::CONFLICT, message))
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Creation {
    name: String,
    driver: String,
    driver_opts: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

/// `POST /volumes/create`. Without a name in the request, the volume is named with 64 random hexadecimal digits.
pub(super) async fn create(State(api): State<Api>, body: String) -> Result<(StatusCode, Json<Value>), ApiError> {
    let wanted: Creation = query::body(&body)?;
    if !matches!(&*wanted.driver, "" | "local") {
        let message =
            format!("create {}: error looking up volume plugin {}: plugin not found", wanted.name, wanted.driver);
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    }
    let settings = VolumeSettings { labels: wanted.labels, options: wanted.driver_opts };
    let made_up = || hex::encode(rand::random::<[u8; 32]>());
    let name = if wanted.name.is_empty() { made_up() } else { wanted.name };
    let volume = api.backend.volumes().await?.create_volume(&name, &settings).await?;
    Ok((StatusCode::CREATED, Json(render::volume(&volume, None))))
}

/// `POST /volumes/prune`: removes the volumes that no container uses. As with Docker, named volumes need the filter
/// `all=true`.
pub(super) async fn prune(State(api): State<Api>, Query(query): Query<ListQuery>) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &["all", "label"])?;
    let volumes = api.backend.volumes().await?;
    let (mut removed, mut bytes) = (Vec::new(), 0);
    if !filters.values("all").is_empty() && filters.any("all", |all| is_on(Some(all))) {
        for volume in volumes.volumes(true).await? {
            let is_wanted = filters.labels("label", &volume.settings.labels);
            if is_wanted && volumes.remove_volume(&volume.name).await? == VolumeRemoval::Removed {
                bytes += volume.bytes.unwrap_or_default();
                removed.push(volume.name);
            }
        }
    }
    Ok(Json(json!({"VolumesDeleted": removed, "SpaceReclaimed": bytes})))
}

//! `docker create`: creates a standalone container. Source: Docker Engine API v1.50, `ContainerCreate`.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use serde_json::{Value, json};
use shoal_protocol::spec::mount::{Mount, MountKind};

use super::request::{self, CreateRequest};
use super::{NameQuery, managed_by_service};
use crate::{Api, ApiError, name_generator};

/// `POST /containers/create`.
pub(super) async fn create(
    State(api): State<Api>,
    Query(query): Query<NameQuery>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let requested = CreateRequest::parse(&body)?;
    let name = if query.name.is_empty() {
        name_generator::generate(rand::random())
    } else {
        request::validate_name(&query.name)?
    };
    let id = hex::encode(rand::random::<[u8; 32]>());
    let networks = requested.networks()?;
    api.container_manager().await?;
    let image = api
        .backend
        .inventory()
        .await?
        .image(requested.image())
        .await?;
    let mut new = requested.container(
        id.clone(),
        name,
        &networks,
        &image.config,
        api.inherited_mounts(&requested).await?,
    )?;
    let (endpoints, reserved) = api.reserve_endpoints(&networks.networks).await?;
    new.endpoints = endpoints;
    let created = api
        .run_detached(|manager| async move { manager.create(new).await })
        .await;
    api.release_on_error(created, reserved).await?;
    Ok((
        StatusCode::CREATED,
        Json(json!({"Id": id, "Warnings": requested.warnings()})),
    ))
}

impl Api {
    /// Returns the mounts that a new container inherits through `--volumes-from`.
    async fn inherited_mounts(&self, requested: &CreateRequest) -> Result<Vec<Mount>, ApiError> {
        let mut mounts = Vec::new();
        for (name, read_only) in requested.volumes_from() {
            let other = self.container(name).await?;
            // The mounts of a task include its secrets, and volumes that are removed with it.
            other
                .standalone
                .as_ref()
                .ok_or_else(|| managed_by_service(&other, "mount the volumes of"))?;
            let shared = other
                .plan
                .spec
                .mounts
                .into_iter()
                .filter(|mount| mount.kind != MountKind::Tmpfs);
            mounts.extend(shared.map(|mount| Mount {
                read_only: mount.read_only || read_only,
                ..mount
            }));
        }
        Ok(mounts)
    }
}

//! `docker create`: creates a standalone container. Source: Docker Engine API v1.50, `ContainerCreate`.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use serde_json::{Value, json};
use shoal_protocol::spec::mount::{Mount, MountKind};

use super::request::{self, Wished};
use super::{NameQuery, of_task};
use crate::{Api, ApiError, name_generator};

/// `POST /containers/create`.
pub(crate) async fn create(
    State(api): State<Api>,
    Query(query): Query<NameQuery>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let wished = Wished::read(&body)?;
    let name =
        if query.name.is_empty() { name_generator::made_up(rand::random()) } else { request::name(&query.name)? };
    let id = hex::encode(rand::random::<[u8; 32]>());
    let named = wished.networks()?;
    api.keeper().await?;
    let image = api.backend.inventory().await?.image(wished.image()).await?;
    let mut new = wished.container(id.clone(), name, &named, &image.config, api.inherited(&wished).await?)?;
    let (endpoints, reserved) = api.places(&named.networks).await?;
    new.endpoints = endpoints;
    let created = api.keep(|keeper| async move { keeper.create(new).await }).await;
    api.release_unless(created, reserved).await?;
    Ok((StatusCode::CREATED, Json(json!({"Id": id, "Warnings": wished.warnings()}))))
}

impl Api {
    /// Returns the mounts that a new container gets from others.
    async fn inherited(&self, wished: &Wished) -> Result<Vec<Mount>, ApiError> {
        let mut mounts = Vec::new();
        for (name, reads_only) in wished.volumes_from() {
            let other = self.container(name).await?;
            // The mounts of a task include its secrets, and volumes that go with it.
            other.standing.as_ref().ok_or_else(|| of_task(&other, "take the volumes of"))?;
            let shared = other.plan.spec.mounts.into_iter().filter(|mount| mount.kind != MountKind::Tmpfs);
            mounts.extend(shared.map(|mount| Mount { read_only: mount.read_only || reads_only, ..mount }));
        }
        Ok(mounts)
    }
}

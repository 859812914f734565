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

    // Fails if this node is not in a cluster.
    api.container_manager().await?;
    let inventory = api.backend.inventory().await?;
    let image = inventory.image(requested.image()).await?;
    let inherited = api.inherited_mounts(&requested).await?;
    let mut container =
        requested.container(id.clone(), name, &networks, &image.config, inherited)?;

    let (endpoints, reserved) = api.reserve_endpoints(&networks.networks).await?;
    container.endpoints = endpoints;
    let result = api
        .run_detached(|manager| async move { manager.create(container).await })
        .await;
    api.release_on_error(result, reserved).await?;

    let response = json!({"Id": id, "Warnings": requested.warnings()});
    Ok((StatusCode::CREATED, Json(response)))
}

impl Api {
    /// Returns the mounts that a new container inherits through `--volumes-from`.
    async fn inherited_mounts(&self, requested: &CreateRequest) -> Result<Vec<Mount>, ApiError> {
        let mut mounts = Vec::new();
        for (name, read_only) in requested.volumes_from() {
            let other = self.container(name).await?;
            // The mounts of a task include its secrets, and volumes that are removed with it.
            if other.standalone.is_none() {
                return Err(managed_by_service(&other, "mount the volumes of"));
            }

            for mut mount in other.plan.spec.mounts {
                if mount.kind != MountKind::Tmpfs {
                    mount.read_only |= read_only;
                    mounts.push(mount);
                }
            }
        }
        Ok(mounts)
    }
}

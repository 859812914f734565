//! The routes that list, create, remove, back up and restore volumes on any node. A manager forwards a request to the
//! named node. A worker serves only its own volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use shoal_containers::driver::volumes::{VolumeInfo, VolumeSettings, VolumeUser};
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{CopySource, KnownVolume, NodeVolume, NodeVolumes};
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_volumes::copy_name;

use super::peer_routes::progress_response;
use crate::local::volumes::remove_local;
use crate::render::string_or_empty;
use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::server::query::{self, is_true};
use crate::{Api, ApiError, SnapshotQuery};

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    size: Option<String>,
}

/// `GET /shoal/volumes`: lists the named volumes of all nodes, or of this node alone if the request is from another
/// node. `size=1` adds their sizes.
pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeVolumes>>, ApiError> {
    let sizes = is_true(query.size.as_deref());
    Ok(Json(api.volumes_of_nodes(sizes, peer.is_some()).await?))
}

#[derive(Debug, Deserialize)]
pub(super) struct KnownQuery {
    name: Option<String>,
    node: Option<String>,
}

/// `GET /shoal/data`: lists the volumes in the replicated state, without querying their nodes. The parameters select
/// them by their name and the ID of their node.
pub(super) async fn known(
    State(api): State<Api>,
    Query(KnownQuery { name, node }): Query<KnownQuery>,
) -> Result<Json<Vec<KnownVolume>>, ApiError> {
    let mut known = api.backend.known_volumes().await?;
    known.retain(|volume| {
        name.as_ref().is_none_or(|name| *name == volume.name)
            && node.as_ref().is_none_or(|node| *node == volume.node_id)
    });
    Ok(Json(known))
}

#[derive(Debug, Deserialize)]
pub(super) struct NodeQuery {
    node: Option<String>,
}

/// Middleware for routes with `?node=NODE`: forwards a request to the node that it names, and returns its response. A
/// request that names this node or none goes to the handler here.
pub(super) async fn forward_to_node(
    State(api): State<Api>,
    Query(query): Query<NodeQuery>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let Some(name) = query.node.filter(|name| !name.is_empty()) else {
        return Ok(next.run(request).await);
    };
    let (snapshot, node) = api.node(&name).await?;
    if node.id == snapshot.me {
        return Ok(next.run(request).await);
    }
    if snapshot.role != Role::Manager {
        return Err(ApiError::not_manager());
    }

    *request.uri_mut() = without_node(request.uri())?;
    api.backend.forward(node.id, request).await
}

/// Removes the `node` parameter from a URI's query.
fn without_node(uri: &Uri) -> Result<Uri, ApiError> {
    let query = uri.query().unwrap_or_default();
    let parameters: Vec<&str> = query
        .split('&')
        .filter(|parameter| !parameter.starts_with("node="))
        .collect();
    format!("{}?{}", uri.path(), parameters.join("&"))
        .parse()
        .map_err(|_| ApiError::invalid("invalid path"))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateRequest {
    name: String,
    labels: BTreeMap<String, String>,
    options: BTreeMap<String, String>,
}

/// `POST /shoal/volumes/create?node=NODE`.
pub(super) async fn create(State(api): State<Api>, body: String) -> Result<StatusCode, ApiError> {
    let request: CreateRequest = query::json_body(&body)?;
    let settings = VolumeSettings {
        labels: request.labels,
        options: request.options,
    };

    let volumes = api.backend.volumes().await?;
    let volume = volumes.create_volume(&request.name, &settings).await?;
    api.announce_volume(&volume.name, &volume.settings).await;
    Ok(StatusCode::CREATED)
}

/// `DELETE /shoal/volumes/{name}?node=NODE`. Containers that are kept only as task history do not block the removal.
pub(super) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let mut users = api.backend.volumes().await?.volume_users().await?;
    users.retain(|user| user.volumes.contains(&name));

    // A service that mounts the volume may be between two tasks.
    let is_history = users
        .iter()
        .all(|user| user.has_ended && user.task.is_some());
    if !users.is_empty() && is_history && !api.is_mounted(&name).await? {
        for task in users.iter().filter_map(|user| user.task) {
            tracing::info!(volume = name, %task, "removing the container of a terminated task to free its volume");
            api.backend.remove_container(task).await?;
        }
    }

    remove_local(&api, &name, false).await
}

/// `POST /shoal/volumes/{name}/clone?node=NODE`: creates a volume with a copy of another volume or of a directory of
/// its node. Responds with the progress as a move does.
pub(super) async fn clone(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let source: CopySource = query::json_body(&body)?;
    let moves = api.backend.volume_moves().await?;
    Ok(progress_response(moves.clone_files(&name, &source).await?))
}

/// `POST /shoal/volumes/{name}/conflicts?node=NODE`: returns the first paths of a volume that both a task and the archive
/// of sent files in the body change.
pub(super) async fn conflicts(
    State(api): State<Api>,
    Path(name): Path<String>,
    archive: Bytes,
) -> Result<Json<Vec<String>>, ApiError> {
    let moves = api.backend.volume_moves().await?;
    Ok(Json(moves.conflicts(&name, archive).await?))
}

/// `POST /shoal/volumes/{name}/copy?node=NODE`: copies a volume within its node for a backup. Its containers are
/// stopped only for the final pass. Responds with the progress as a move does; the last line names the copy. The node
/// discards the copy if the client disconnects.
pub(super) async fn copy(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let progress = api.backend.volume_moves().await?.copy(&name).await?;
    Ok(progress_response(progress))
}

/// `GET /shoal/volumes/{name}/archive?node=NODE`: returns the files of a volume as a tar archive. Containers may change
/// them meanwhile, unless `name` is that of a standby copy, or of a copy for a backup, which is removed afterwards.
pub(super) async fn archive(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let archive = match name.strip_suffix(COPY_SUFFIX) {
        Some(original) => api.backend.standby().await?.archive(original).await?,
        None => api.backend.volume_moves().await?.archive(&name).await?,
    };

    let headers = [(header::CONTENT_TYPE, "application/x-tar")];
    Ok((headers, Body::from_stream(archive)).into_response())
}

/// `POST /shoal/volumes/{name}/archive?node=NODE`: creates a volume from a tar archive.
pub(super) async fn restore(
    State(api): State<Api>,
    Path(name): Path<String>,
    archive: Body,
) -> Result<StatusCode, ApiError> {
    let archive = archive.into_data_stream().map_err(io::Error::other).boxed();
    let moves = api.backend.volume_moves().await?;
    moves.restore(&name, archive).await?;
    api.announce_volume(&name, &VolumeSettings::default()).await;
    Ok(StatusCode::CREATED)
}

impl Api {
    /// Returns the volumes of all nodes, or only those of this node. The entry of a node that fails to respond contains
    /// the error.
    pub(crate) async fn volumes_of_nodes(
        &self,
        sizes: bool,
        local_only: bool,
    ) -> Result<Vec<NodeVolumes>, ApiError> {
        let path = format!("/shoal/volumes?size={}", u8::from(sizes));
        let nodes = target_nodes(self, local_only).await?;

        let entries = stream::iter(nodes).map(async |(node, is_me)| {
            let response = if is_me {
                self.local_volumes(sizes).await
            } else {
                query_node::<NodeVolumes>(self, &node, &path).await
            };

            let mut entry = NodeVolumes {
                id: node.id.to_string(),
                hostname: hostname(&node),
                ..NodeVolumes::default()
            };
            match response {
                Ok(NodeVolumes { volumes, error, .. }) => {
                    entry.volumes = volumes;
                    entry.error = error;
                }
                Err(error) => entry.error = error.message,
            }
            entry
        });
        Ok(entries.buffered(CONCURRENT_NODES_MAX).collect().await)
    }

    async fn local_volumes(&self, sizes: bool) -> Result<NodeVolumes, ApiError> {
        let volumes = self.backend.volumes().await?;
        let found = volumes.volumes(sizes).await?;
        let users = volumes.volume_users().await?;
        let names = found.iter().map(|volume| volume.name.clone()).collect();
        let protected = self.protected_volumes(names).await?;

        let mut volumes: Vec<NodeVolume> = found
            .into_iter()
            .map(|volume| describe(volume, &users, &protected))
            .collect();
        if let Ok(standby) = self.backend.standby().await {
            for volume in &mut volumes {
                volume.is_needed = standby.moves().is_needed(&volume.name);
            }
            for (volume, copy) in standby.copies(sizes).await? {
                let copy_age_seconds = Some(self.backend.now().since(copy.taken).as_secs());
                volumes.push(NodeVolume {
                    copy_age_seconds,
                    ..describe(volume, &users, &protected)
                });
            }
            volumes.sort_by(|one, other| one.name.cmp(&other.name));
        }

        Ok(NodeVolumes {
            volumes,
            ..NodeVolumes::default()
        })
    }

    /// Returns those of this node's volumes that `prune` has to keep.
    pub(crate) async fn protected_volumes(
        &self,
        names: Vec<String>,
    ) -> Result<BTreeSet<String>, ApiError> {
        // A node outside a cluster has no services. One that has not reached its managers yet may have any.
        let Ok(moves) = self.backend.volume_moves().await else {
            return Ok(BTreeSet::new());
        };
        let (needed, others): (Vec<String>, Vec<String>) =
            names.into_iter().partition(|name| moves.is_needed(name));

        let mut protected = self.backend.protected_volumes(others).await?;
        protected.extend(needed);
        Ok(protected)
    }

    /// Returns true if an existing service would mount this node's volume.
    async fn is_mounted(&self, name: &str) -> Result<bool, ApiError> {
        let me = self.backend.snapshot(SnapshotQuery::default()).await?.me;
        let known = self.backend.known_volumes().await?;
        Ok(known.iter().any(|volume| {
            volume.name == name && volume.node_id == me.to_string() && !volume.mounted_by.is_empty()
        }))
    }

    /// Returns this node's identifier. Fails if it is a worker.
    pub(crate) async fn require_manager(&self) -> Result<NodeId, ApiError> {
        let snapshot = self.backend.snapshot(SnapshotQuery::default()).await?;
        if snapshot.role == Role::Manager {
            Ok(snapshot.me)
        } else {
            Err(ApiError::not_manager())
        }
    }
}

/// Returns the entry of a volume in a listing. `users` and `protected` cover all volumes of this node.
fn describe(volume: VolumeInfo, users: &[VolumeUser], protected: &BTreeSet<String>) -> NodeVolume {
    let stored_name = match volume.name.strip_suffix(COPY_SUFFIX) {
        Some(original) => copy_name(original),
        None => volume.name.clone(),
    };
    let users = users
        .iter()
        .filter(|user| !user.has_ended && user.volumes.contains(&stored_name));

    NodeVolume {
        users: users.map(user_name).collect(),
        is_protected: protected.contains(&volume.name),
        name: volume.name,
        labels: volume.settings.labels,
        options: volume.settings.options,
        created_at: volume.created.to_string(),
        mountpoint: volume.path.display().to_string(),
        size: volume.bytes,
        written_at: string_or_empty(volume.written),
        copy_age_seconds: None,
        is_needed: false,
    }
}

/// Returns the name of a container that uses a volume. For a task, the task ID at the end is omitted.
fn user_name(user: &VolumeUser) -> String {
    match user.name.rsplit_once('.') {
        Some((name, _)) if user.task.is_some() => name.to_owned(),
        Some(_) | None => user.name.clone(),
    }
}

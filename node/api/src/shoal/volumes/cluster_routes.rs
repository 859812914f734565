//! The routes that list, create, remove, back up and restore volumes on any node. A manager forwards a request to the
//! named node. A worker serves only its own volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use shoal_containers::driver::volumes::{VolumeInfo, VolumeSettings};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{CopySource, KnownVolume, NodeVolume, NodeVolumes};
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::token::Role;
use shoal_volumes::copy_name;

use super::peer_routes::progress_response;
use crate::local::volumes::remove_local;
use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::server::query::{self, is_true};
use crate::{Api, ApiError, SnapshotQuery};

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    size: Option<String>,
}

/// `GET /shoal/volumes`: lists the named volumes of all nodes; those of this node only if the request is from another
/// node. With `size=1` it adds their sizes.
pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeVolumes>>, ApiError> {
    Ok(Json(
        api.volumes_of_nodes(is_true(query.size.as_deref()), peer.is_some())
            .await?,
    ))
}

/// `GET /shoal/data`: lists the volumes that the cluster knows of without asking their nodes.
pub(super) async fn known(State(api): State<Api>) -> Result<Json<Vec<KnownVolume>>, ApiError> {
    Ok(Json(api.backend.known_volumes().await?))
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
    let uri = request.uri();
    let rest = uri
        .query()
        .into_iter()
        .flat_map(|query| query.split('&'))
        .filter(|part| !part.starts_with("node="));
    let uri = format!("{}?{}", uri.path(), rest.collect::<Vec<_>>().join("&"));
    *request.uri_mut() = uri.parse().map_err(|_| ApiError::invalid("invalid path"))?;
    api.backend.forward(node.id, request).await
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
    api.backend
        .volumes()
        .await?
        .create_volume(&request.name, &settings)
        .await?;
    Ok(StatusCode::CREATED)
}

/// `DELETE /shoal/volumes/{name}?node=NODE`. The containers that the history of tasks keeps do not hold a volume.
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
            tracing::info!(volume = name, %task, "removing the container of an ended task to free its volume");
            api.backend.remove_container(task).await?;
        }
    }
    remove_local(&api, &name, false).await
}

/// `POST /shoal/volumes/{name}/clone?node=NODE`: creates a volume with a copy of another volume or of a directory of its
/// node. Responds with the progress as a move does.
pub(super) async fn clone(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let source: CopySource = query::json_body(&body)?;
    let moves = api.backend.volume_moves().await?;
    Ok(progress_response(moves.clone_files(&name, &source).await?))
}

/// `POST /shoal/volumes/{name}/copy?node=NODE`: copies a volume within its node for a backup. Its containers are
/// stopped only for the final pass. Responds with the progress as a move does; the last line names the copy. The node
/// discards the copy if the client disconnects.
pub(super) async fn copy(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    Ok(progress_response(
        api.backend.volume_moves().await?.copy(&name).await?,
    ))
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
    Ok((
        [(header::CONTENT_TYPE, "application/x-tar")],
        Body::from_stream(archive),
    )
        .into_response())
}

/// `POST /shoal/volumes/{name}/archive?node=NODE`: creates a volume from a tar archive.
pub(super) async fn restore(
    State(api): State<Api>,
    Path(name): Path<String>,
    archive: Body,
) -> Result<StatusCode, ApiError> {
    let archive = archive.into_data_stream().map_err(io::Error::other).boxed();
    api.backend
        .volume_moves()
        .await?
        .restore(&name, archive)
        .await?;
    Ok(StatusCode::CREATED)
}

impl Api {
    /// Returns the volumes of all nodes, or only those of this node. A node that fails to answer has the reason in its
    /// entry.
    pub(crate) async fn volumes_of_nodes(
        &self,
        sizes: bool,
        local_only: bool,
    ) -> Result<Vec<NodeVolumes>, ApiError> {
        let path = format!("/shoal/volumes?size={}", u8::from(sizes));
        let nodes = target_nodes(self, local_only).await?;
        let found = stream::iter(nodes).map(async |(node, is_me)| {
            let found = if is_me {
                self.local_volumes(sizes).await
            } else {
                query_node::<NodeVolumes>(self, &node, &path).await
            };
            let named = NodeVolumes {
                id: node.id.to_string(),
                hostname: hostname(&node),
                ..NodeVolumes::default()
            };
            match found {
                Ok(NodeVolumes { volumes, error, .. }) => NodeVolumes {
                    volumes,
                    error,
                    ..named
                },
                Err(error) => NodeVolumes {
                    error: error.message,
                    ..named
                },
            }
        });
        Ok(found.buffered(CONCURRENT_NODES_MAX).collect().await)
    }

    async fn local_volumes(&self, sizes: bool) -> Result<NodeVolumes, ApiError> {
        let volumes = self.backend.volumes().await?;
        let found = volumes.volumes(sizes).await?;
        let users = volumes.volume_users().await?;
        let names = found.iter().map(|volume| volume.name.clone()).collect();
        let protected = self.protected_volumes(names).await?;

        let stored_name = |name: &str| {
            name.strip_suffix(COPY_SUFFIX)
                .map_or_else(|| name.to_owned(), copy_name)
        };
        let describe = |volume: VolumeInfo| NodeVolume {
            users: users
                .iter()
                .filter(|user| !user.has_ended && user.volumes.contains(&stored_name(&volume.name)))
                .map(|user| match (&user.task, user.name.rsplit_once('.')) {
                    (Some(_), Some((task, _))) => task.to_owned(),
                    _ => user.name.clone(),
                })
                .collect(),
            is_protected: protected.contains(&volume.name),
            name: volume.name,
            labels: volume.settings.labels,
            options: volume.settings.options,
            created_at: volume.created.to_string(),
            mountpoint: volume.path.display().to_string(),
            size: volume.bytes,
            written_at: volume
                .written
                .map(|time| time.to_string())
                .unwrap_or_default(),
            copy_age_seconds: None,
            is_needed: false,
        };
        let mut volumes: Vec<NodeVolume> = found.into_iter().map(describe).collect();
        if let Ok(standby) = self.backend.standby().await {
            for volume in &mut volumes {
                volume.is_needed = standby.moves().is_needed(&volume.name);
            }
            for (volume, copy) in standby.copies(sizes).await? {
                let copy_age_seconds = Some(self.backend.now().since(copy.taken).as_secs());
                volumes.push(NodeVolume {
                    copy_age_seconds,
                    ..describe(volume)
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
        // A node in no cluster has no services. One that has not heard from its managers may have any.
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

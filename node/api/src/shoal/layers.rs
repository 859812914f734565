//! Serves the layers and the manifests of images to peers that pull them.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::{Extension, Json};
use shoal_protocol::NodeId;

use crate::server::caller::FromPeer;
use crate::{Api, ApiError};

/// `GET /shoal/layers/{digest}`, for another node that pulls an image.
pub(super) async fn layer(
    State(api): State<Api>,
    Path(digest): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Body, ApiError> {
    // A node with an engine does not even open its own image store.
    if api.backend.engine().is_some() {
        return Err(ApiError::not_found("layer", &digest));
    }

    let to = peer.map_or(NodeId(0), |Extension(FromPeer(node, _))| node);
    let layer = api.backend.inventory().await?.layer(&digest, to).await;
    layer
        .map(Body::from_stream)
        .ok_or_else(|| ApiError::not_found("layer", &digest))
}

/// `GET /shoal/manifests/{digest}`: returns the manifests and the configuration of an image. Every node knows the
/// digests of all services, so a node may fetch these only if it has a task with the image, or keeps it as a spare.
pub(super) async fn manifests(
    State(api): State<Api>,
    Path(digest): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<String>>, ApiError> {
    if api.backend.engine().is_some() {
        return Err(ApiError::not_found("manifest", &digest));
    }
    if let Some(Extension(FromPeer(node, _))) = peer
        && !api.backend.may_fetch_image(node, digest.clone()).await?
    {
        return Err(ApiError::not_found("manifest", &digest));
    }

    let documents = api.backend.inventory().await?.documents(&digest).await;
    documents
        .map(Json)
        .ok_or_else(|| ApiError::not_found("manifest", &digest))
}

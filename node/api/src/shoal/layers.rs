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
    let missing = || ApiError::not_found("layer", &digest);
    // The storage of a node with an engine is not even opened.
    api.backend.engine().map_or(Ok(()), |_| Err(missing()))?;
    let to = peer.map_or(NodeId(0), |Extension(FromPeer(node, _))| node);
    api.backend
        .inventory()
        .await?
        .layer(&digest, to)
        .await
        .map(Body::from_stream)
        .ok_or_else(missing)
}

/// `GET /shoal/manifests/{digest}`: the manifests and the configuration of an image. Every node knows the digests of
/// all services, so it gets these only if it has a task with the image, or keeps it as a spare.
pub(super) async fn manifests(
    State(api): State<Api>,
    Path(digest): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<String>>, ApiError> {
    let missing = || ApiError::not_found("manifest", &digest);
    if api.backend.engine().is_some() {
        return Err(missing());
    }
    if let Some(Extension(FromPeer(node, _))) = peer
        && !api.backend.may_fetch_image(node, digest.clone()).await?
    {
        return Err(missing());
    }

    let documents = api.backend.inventory().await?.documents(&digest).await;
    documents.map(Json).ok_or_else(missing)
}

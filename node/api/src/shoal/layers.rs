//! `GET /shoal/layers/{digest}`: serves an image layer to a peer that is pulling the same image.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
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

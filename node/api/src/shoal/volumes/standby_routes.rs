//! The routes of standby copies: a user's promotion, and the requests between a primary and its standby.

use std::io;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt};
use serde::Deserialize;
use shoal_containers::moves::TarStream;
use shoal_protocol::docker_api::Promotion;
use shoal_protocol::volume::Identity;
use shoal_protocol::write::Write;

use super::peer_routes::require_peer;
use crate::server::caller::FromPeer;
use crate::server::query;
use crate::{Api, ApiError};

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PromoteRequest {
    /// True to change nothing.
    dry_run: bool,
    /// True to promote although the volume is available.
    force: bool,
    /// Identifier of the node whose copy the user has agreed to; empty for any.
    #[serde(rename = "ToID")]
    to_id: String,
}

/// `POST /shoal/volumes/{name}/promote`: makes the standby copy of a volume the volume. Responds once that is decided.
pub(super) async fn promote(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Json<Promotion>, ApiError> {
    let request: PromoteRequest = query::json_body(&body)?;
    api.require_manager().await?;
    let (promotion, changes) = api.backend.plan_promotion(name, request.force).await?;
    if !request.to_id.is_empty() && request.to_id != promotion.to_id {
        let text = format!(
            "nothing was promoted: the newest copy is on node {} now; try again",
            promotion.to
        );
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    if !request.dry_run {
        api.backend.write(Write::UpdateVolumes { changes }).await?;
    }
    Ok(Json(promotion))
}

/// `POST /shoal/standby/round`: returns the changes of volumes since the last round. Sent by their standby.
pub(super) async fn round(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
    request: Body,
) -> Result<Body, ApiError> {
    Ok(Body::from_stream(
        api.backend
            .volume_moves()
            .await?
            .send_round(require_peer(peer)?, stream(request))
            .await?,
    ))
}

/// `POST /shoal/moves/{ticket}/base`: tells the source of a move which blocks the destination has already.
pub(super) async fn set_base(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
    snapshot: Body,
) -> Result<StatusCode, ApiError> {
    api.backend
        .volume_moves()
        .await?
        .set_move_base(&ticket, require_peer(peer)?, stream(snapshot))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/moves/{ticket}/identity`: returns the identity of an offered volume, or `null`.
pub(super) async fn identity(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Option<Identity>>, ApiError> {
    Ok(Json(
        api.backend
            .volume_moves()
            .await?
            .offered_identity(&ticket, require_peer(peer)?)
            .await?,
    ))
}

fn stream(body: Body) -> TarStream {
    body.into_data_stream().map_err(io::Error::other).boxed()
}

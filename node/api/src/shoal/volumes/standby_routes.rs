//! The routes of standby copies: a user's promotion, and the requests between a primary and its standby.

use std::io;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt};
use serde::Deserialize;
use shoal_control::storage::volumes::promotion;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{PauseEstimate, Promotion};
use shoal_protocol::volume::{Identity, VolumeChange};
use shoal_protocol::write::Write;
use shoal_volumes::moves::TarStream;

use super::peer_routes::require_peer;
use crate::server::caller::FromPeer;
use crate::server::query;
use crate::{Api, ApiError, SnapshotQuery};

/// Upper bound on the writes for one promotion.
const PROMOTION_ATTEMPTS: u32 = 4;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PromoteRequest {
    /// True to change nothing.
    dry_run: bool,
    /// True to promote although the volume is available.
    force: bool,
    /// Name or identifier of a node, to promote its volume instead of a copy; empty for none.
    node: String,
    /// Identifier of the node whose copy the user has agreed to; empty for any.
    #[serde(rename = "ToID")]
    to_id: String,
}

/// `POST /shoal/volumes/{name}/promote`: promotes the standby copy of a volume, a volume that was set aside, or the
/// volume of a given node. Responds once the write is decided.
pub(super) async fn promote(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Json<Promotion>, ApiError> {
    let request: PromoteRequest = query::json_body(&body)?;
    if api.backend.snapshot(SnapshotQuery::default()).await?.role != Role::Manager {
        let mut error = ApiError::not_manager();
        error.message += &format!(
            " If no manager is left, run 'shoal leave --force' and 'shoal init' here, and then promote {name}."
        );
        return Err(error);
    }

    let node = match request.node.as_str() {
        "" => None,
        node => Some(api.node(node).await?.1.id),
    };
    let force = request.force;
    let wanted = promotion::Request::Volume { name, node, force };
    let (mut promotion, _) = api.backend.plan_promotion(wanted.clone()).await?;
    if !request.to_id.is_empty() && request.to_id != promotion.to_id {
        let text = format!(
            "nothing was promoted: the newest copy is on node {} now; try again",
            promotion.to
        );
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    if request.dry_run {
        return Ok(Json(promotion));
    }

    if !promotion.empty.is_empty() {
        let (snapshot, to) = api.node(&promotion.to_id).await?;
        for volume in &promotion.empty {
            api.create_volume_on(snapshot.me, to.id, volume).await?;
        }
    }
    if promotion.last_cycle_from.is_empty() {
        api.write_promotion(wanted).await?;
    } else {
        let warning = api.switch_over(wanted, &promotion).await?;
        promotion.warnings.extend(warning);
    }
    Ok(Json(promotion))
}

impl Api {
    /// Plans a promotion and writes it. Retries with a new plan if the managers have updated the volumes' records in
    /// the meantime, but not if the data has moved.
    pub(super) async fn write_promotion(&self, wanted: promotion::Request) -> Result<(), ApiError> {
        let (_, mut changes) = self.backend.plan_promotion(wanted.clone()).await?;
        for attempt in 1..PROMOTION_ATTEMPTS {
            let write = Write::UpdateVolumes {
                changes: changes.clone(),
            };
            let Err(error) = self.backend.write(write).await else {
                return Ok(());
            };

            let (_, replanned) = self.backend.plan_promotion(wanted.clone()).await?;
            let mut pairs = changes.iter().zip(&replanned);
            let has_changed = pairs.any(|(before, now)| before.from != now.from);
            if !has_changed || identities(&changes) != identities(&replanned) {
                return Err(error.into());
            }
            tracing::debug!(attempt, %error, "volume records changed during a promotion; retrying");
            changes = replanned;
        }

        self.backend.write(Write::UpdateVolumes { changes }).await?;
        Ok(())
    }
}

/// Returns the identities that the volumes have before the changes.
fn identities(changes: &[VolumeChange]) -> Vec<Option<Identity>> {
    changes
        .iter()
        .map(|change| change.from.as_ref().map(|record| record.identity))
        .collect()
}

/// `POST /shoal/standby/round`: returns the changes to volumes since the last replication cycle. Sent by their standby.
pub(super) async fn cycle(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
    request: Body,
) -> Result<Body, ApiError> {
    let standby = api.backend.standby().await?;
    let changes = standby
        .send_cycle(require_peer(peer)?, stream(request))
        .await?;
    Ok(Body::from_stream(changes))
}

/// `POST /shoal/standby/flush`: runs a replication cycle now, and responds once it is committed. Sent by a primary that
/// is shutting down.
pub(super) async fn flush(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    let primary = require_peer(peer)?;
    api.backend.standby().await?.flush_from(primary).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /shoal/volumes/{name}/pause?node=NODE`: estimates how long a replication cycle pauses the volume's containers.
pub(super) async fn estimate_pause(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<PauseEstimate>, ApiError> {
    let standby = api.backend.standby().await?;
    Ok(Json(standby.estimate_pause(&name).await?))
}

/// `POST /shoal/moves/{ticket}/base`: tells the source of a move which blocks the destination has already.
pub(super) async fn set_base(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
    snapshot: Body,
) -> Result<StatusCode, ApiError> {
    let moves = api.backend.volume_moves().await?;
    moves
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
    let moves = api.backend.volume_moves().await?;
    let identity = moves.offered_identity(&ticket, require_peer(peer)?).await?;
    Ok(Json(identity))
}

fn stream(body: Body) -> TarStream {
    body.into_data_stream().map_err(io::Error::other).boxed()
}

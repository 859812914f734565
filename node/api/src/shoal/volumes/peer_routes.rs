//! The node-to-node routes of a volume move.
//!
//! A manager starts the move: it asks the source to offer the volume, and passes the ticket of the offer to the
//! destination. The destination then requests the files from the source and presents the ticket. See
//! [`shoal_volumes::moves`] for the steps.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::MoveProgress;
use shoal_volumes::VolumeError;
use shoal_volumes::moves::Pass;
use tokio::sync::watch;

use crate::server::caller::FromPeer;
use crate::{Api, ApiError};

/// Longest time between two lines of progress. A line is repeated so that the client can tell a slow move from a dead
/// node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Header of the response with a volume's files: the number of the copy, as
/// [`shoal_volumes::moves::SourceClient::files`] returns it.
pub const COPY_HEADER: &str = "x-shoal-copy";

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        let status = match &error {
            VolumeError::Unknown => StatusCode::NOT_FOUND,
            VolumeError::InUse(users) => return Self::new(StatusCode::CONFLICT, users.clone()),
            VolumeError::Unreachable(_) => StatusCode::SERVICE_UNAVAILABLE,
            VolumeError::Refused(_)
            | VolumeError::PauseExceeded(_)
            | VolumeError::Io { .. }
            | VolumeError::Unpack { .. }
            | VolumeError::Driver(_)
            | VolumeError::Stream(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

/// Returns the node that sent the request, since a ticket is valid for one node only. Fails for clients that are not
/// nodes.
pub(super) fn require_peer(peer: Option<Extension<FromPeer>>) -> Result<NodeId, ApiError> {
    let text = "this request is for other nodes only: use 'shoal volume move'";
    peer.map(|Extension(FromPeer(node, _))| node)
        .ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, text))
}

/// The response to an offer. The destination of the move has to present the ticket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct OfferResponse {
    pub(crate) ticket: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct OfferQuery {
    to: NodeId,
}

/// `POST /shoal/volumes/{name}/offer?to=NODE`: offers a volume of this node to another one. Sent by managers.
pub(crate) async fn offer(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<OfferQuery>,
) -> Result<Json<OfferResponse>, ApiError> {
    let moves = api.backend.volume_moves().await?;
    let ticket = moves.offer(&name, query.to).await?;
    Ok(Json(OfferResponse { ticket }))
}

#[derive(Debug, Deserialize)]
pub(crate) struct TakeQuery {
    from: NodeId,
    ticket: String,
    /// Comma-separated tickets of the volumes that move together with this one.
    #[serde(default)]
    with: String,
}

/// `POST /shoal/volumes/{name}/take?from=NODE&ticket=TICKET&with=TICKET,…`: starts to copy a volume to this node. Sent
/// by managers. Responds with the progress, a [`MoveProgress`] on each line.
pub(crate) async fn receive_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<TakeQuery>,
) -> Result<Response, ApiError> {
    let with: BTreeSet<String> = query
        .with
        .split(',')
        .filter(|other| !other.is_empty())
        .map(str::to_owned)
        .collect();
    for ticket in &with {
        check_ticket(ticket)?;
    }
    check_ticket(&query.ticket)?;

    let moves = api.backend.volume_moves().await?;
    let progress = moves
        .receive_volume(&name, query.from, (query.ticket, with))
        .await?;
    Ok(progress_response(progress))
}

/// Validates a ticket from another node, since tickets are used in file names.
pub(crate) fn check_ticket(text: &str) -> Result<(), ApiError> {
    if text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    Err(ApiError::invalid(
        "invalid ticket: expected 32 hexadecimal digits",
    ))
}

/// `POST /shoal/moves/{ticket}/finish`: completes the move of a volume that this node has copied. Sent by managers.
/// Responds with the progress, as [`receive_volume`] does.
pub(crate) async fn finish(
    State(api): State<Api>,
    Path(ticket): Path<String>,
) -> Result<Response, ApiError> {
    let progress = api.backend.volume_moves().await?.finish(&ticket)?;
    Ok(progress_response(progress))
}

/// Encodes a step of the progress as a line of a response.
pub(crate) fn progress_line(progress: &MoveProgress) -> io::Result<String> {
    Ok(serde_json::to_string(progress)? + "\n")
}

/// Returns a response that streams the progress of a volume until it has finished.
pub(crate) fn progress_response(progress: watch::Receiver<MoveProgress>) -> Response {
    let lines = stream::unfold(Some((progress, true)), |state| async move {
        let (mut progress, is_first) = state?;
        if !is_first {
            // After a timeout the same line is sent again, as a heartbeat.
            let changed = tokio::time::timeout(HEARTBEAT_INTERVAL, progress.changed()).await;
            if let Ok(Err(_)) = changed {
                return None; // the job that moves the volume has exited
            }
        }

        let current = progress.borrow_and_update().clone();
        let next_state = (!current.is_finished()).then_some((progress, false));
        Some((progress_line(&current), next_state))
    });
    Body::from_stream(lines.boxed()).into_response()
}

#[derive(Debug, Deserialize)]
pub(crate) struct FilesQuery {
    have: u64,
    last: u8,
}

/// `POST /shoal/moves/{ticket}/files?have=COPY&last=0`: returns the files that changed since the copy numbered `have`,
/// as a tar archive. Sent by the node to which the volume was offered. `last=1` asks for the final copy, for which the
/// volume's containers have to exit.
pub(crate) async fn files(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    Query(query): Query<FilesQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Response, ApiError> {
    let pass = if query.last == 0 {
        Pass::Live
    } else {
        Pass::Final
    };

    let moves = api.backend.volume_moves().await?;
    let peer = require_peer(peer)?;
    let (copy, files) = moves.files(&ticket, peer, query.have, pass).await?;
    Ok(([(COPY_HEADER, copy.to_string())], Body::from_stream(files)).into_response())
}

/// `POST /shoal/moves/{ticket}/give`: hands a volume over to the node to which it was offered, which has a complete
/// copy.
pub(crate) async fn hand_over(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    let moves = api.backend.volume_moves().await?;
    moves.hand_over(&ticket, require_peer(peer)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/moves/{ticket}/confirm`: reports that the other node has recorded the volume as its own, so the files
/// here can be removed.
pub(crate) async fn confirm(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    let moves = api.backend.volume_moves().await?;
    moves.handle_confirm(&ticket, require_peer(peer)?)?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/moves/{ticket}/decline`: reports that the other node declines the volume, which ends the offer.
pub(crate) async fn decline(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    let moves = api.backend.volume_moves().await?;
    moves.handle_decline(&ticket, require_peer(peer)?)?;
    Ok(StatusCode::NO_CONTENT)
}

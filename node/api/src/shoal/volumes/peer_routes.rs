//! The node-to-node routes of a volume move.
//!
//! A manager starts the move: it has the source offer the volume, and brings the ticket of the offer to the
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
    let ticket = api
        .backend
        .volume_moves()
        .await?
        .offer(&name, query.to)
        .await?;
    Ok(Json(OfferResponse { ticket }))
}

#[derive(Debug, Deserialize)]
pub(crate) struct TakeQuery {
    from: NodeId,
    ticket: String,
    /// The tickets of the volumes that move together with this one, with commas between them. Managers of version 0.1
    /// send none.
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
    with.iter()
        .chain([&query.ticket])
        .try_for_each(|ticket| check_ticket(ticket))?;
    Ok(progress_response(
        api.backend
            .volume_moves()
            .await?
            .receive_volume(&name, query.from, (query.ticket, with))
            .await?,
    ))
}

/// Checks a ticket from another node, as tickets name files.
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
    Ok(progress_response(
        api.backend.volume_moves().await?.finish(&ticket)?,
    ))
}

/// Encodes a step of the progress as a line of a response.
pub(crate) fn progress_line(progress: &MoveProgress) -> io::Result<String> {
    Ok(serde_json::to_string(progress)? + "\n")
}

/// Returns a response that streams the progress of a volume until it is over.
pub(crate) fn progress_response(progress: watch::Receiver<MoveProgress>) -> Response {
    let next = |state: Option<(watch::Receiver<MoveProgress>, bool)>| async move {
        let (mut progress, is_first) = state?;
        // After the timeout the same line is sent again, as a sign that this node is alive.
        if !is_first
            && matches!(
                tokio::time::timeout(HEARTBEAT_INTERVAL, progress.changed()).await,
                Ok(Err(_))
            )
        {
            return None; // the job that moves the volume has ended
        }
        let now = progress.borrow_and_update().clone();
        Some((
            progress_line(&now),
            (!now.is_finished()).then_some((progress, false)),
        ))
    };
    Body::from_stream(stream::unfold(Some((progress, true)), next).boxed()).into_response()
}

#[derive(Debug, Deserialize)]
pub(crate) struct FilesQuery {
    have: u64,
    last: u8,
}

/// `POST /shoal/moves/{ticket}/files?have=COPY&last=0`: returns the files that changed since the copy numbered `have`,
/// as a tar archive. Sent by the node to which the volume was offered. `last=1` asks for the final copy, for which the
/// volume's containers have to end.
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
    let (copy, files) = api
        .backend
        .volume_moves()
        .await?
        .files(&ticket, require_peer(peer)?, query.have, pass)
        .await?;
    Ok(([(COPY_HEADER, copy.to_string())], Body::from_stream(files)).into_response())
}

/// `POST /shoal/moves/{ticket}/give`: hands a volume over to the node to which it was offered, which has a complete
/// copy.
pub(crate) async fn hand_over(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    api.backend
        .volume_moves()
        .await?
        .hand_over(&ticket, require_peer(peer)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/moves/{ticket}/confirm`: reports that the other node has recorded the volume as its own, so the files
/// here can be removed.
pub(crate) async fn confirm(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    api.backend
        .volume_moves()
        .await?
        .handle_confirm(&ticket, require_peer(peer)?)?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/moves/{ticket}/decline`: reports that the other node does not take the volume, so the offer ends.
pub(crate) async fn decline(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    api.backend
        .volume_moves()
        .await?
        .handle_decline(&ticket, require_peer(peer)?)?;
    Ok(StatusCode::NO_CONTENT)
}

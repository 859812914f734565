//! Coordinates a volume move: requests an offer from the source and a copy from the destination, and relays the
//! progress to the client. This node may be either of the two. The data flows directly between them.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use shoal_containers::driver::volumes::VolumeSettings;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::peer_routes::{self, OfferResponse};
use crate::error::read_error_message;
use crate::{Api, ApiError};

/// Upper bound on the progress lines that are queued for a client. Further lines are dropped, so that a slow client
/// does not stall the move.
const LINES_MAX: usize = 64;

/// Volumes that move together because the same tasks use them.
pub(super) struct MovePlan {
    pub(super) volumes: BTreeSet<String>,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    /// This node, which coordinates the move.
    pub(super) me: NodeId,
}

impl Api {
    /// Starts a move in the background. Returns a response that streams its progress.
    pub(super) fn start_move(&self, plan: MovePlan) -> Response {
        let (lines, receiver) = mpsc::channel(LINES_MAX);
        let api = self.clone();
        tokio::spawn(async move {
            if let Err(error) = api.run_move(&plan, &lines).await {
                tracing::debug!(volumes = ?plan.volumes, to = %plan.to, %error, "failed to move volumes");
                let failed = MoveProgress {
                    stage: MoveStage::Failed,
                    error: error.message,
                    ..MoveProgress::default()
                };
                let _ = lines.send(failed).await;
            }
        });

        let body = stream::unfold(receiver, |mut receiver| async move {
            let progress = receiver.recv().await?;
            Some((peer_routes::progress_line(&progress), receiver))
        });
        Body::from_stream(body.boxed()).into_response()
    }

    /// Moves the volumes of a plan. All are copied before the first one is handed over, so that tasks stop only for
    /// the short final copies.
    async fn run_move(
        &self,
        plan: &MovePlan,
        lines: &mpsc::Sender<MoveProgress>,
    ) -> Result<(), ApiError> {
        let offers = plan
            .volumes
            .iter()
            .map(|volume| self.offer_volume(plan, volume));
        let tickets = try_join_all(offers).await?;

        let copies = plan
            .volumes
            .iter()
            .zip(&tickets)
            .map(async |(volume, ticket)| {
                let progress = self
                    .start_copy(plan, volume, ticket, &tickets)
                    .await
                    .map_err(|error| copy_failed(volume, error))?;
                relay_progress(progress, lines, MoveStage::Copied).await
            });
        // The destination keeps the copies only while these progress streams are open.
        let _open_streams = try_join_all(copies).await?;

        let handovers = tickets.iter().map(async |ticket| {
            let progress = self.finish_move(plan, ticket).await?;
            relay_progress(progress, lines, MoveStage::Moved)
                .await
                .map(drop)
        });
        try_join_all(handovers).await.map(drop)
    }

    /// Asks the source to offer a volume. Returns the ticket of the offer.
    async fn offer_volume(&self, plan: &MovePlan, volume: &str) -> Result<String, ApiError> {
        if plan.from == plan.me {
            let moves = self.backend.volume_moves().await?;
            return Ok(moves.offer(volume, plan.to).await?);
        }

        let path = format!("/shoal/volumes/{volume}/offer?to={}", plan.to);
        let response = self.post_to_peer(plan.from, path, "").await?;
        let body = axum::body::to_bytes(response.into_body(), 1024)
            .await
            .map_err(|error| ApiError::unavailable(error.to_string()))?;

        let offered: OfferResponse =
            serde_json::from_slice(&body).map_err(|error| ApiError::internal(error.to_string()))?;
        peer_routes::check_ticket(&offered.ticket)?;
        Ok(offered.ticket)
    }

    /// Asks the destination to copy a volume, and returns the progress. The destination accepts the volumes of `all`
    /// tickets or none of them.
    async fn start_copy(
        &self,
        plan: &MovePlan,
        volume: &str,
        ticket: &str,
        all: &[String],
    ) -> Result<Response, ApiError> {
        if plan.to == plan.me {
            let tickets = (ticket.to_owned(), all.iter().cloned().collect());
            let moves = self.backend.volume_moves().await?;
            let progress = moves.receive_volume(volume, plan.from, tickets).await?;
            return Ok(peer_routes::progress_response(progress));
        }

        let from = plan.from;
        let all = all.join(",");
        let path = format!("/shoal/volumes/{volume}/take?from={from}&ticket={ticket}&with={all}");
        self.post_to_peer(plan.to, path, "").await
    }

    /// Asks the destination to complete the move of a volume, and returns the progress.
    async fn finish_move(&self, plan: &MovePlan, ticket: &str) -> Result<Response, ApiError> {
        if plan.to == plan.me {
            let progress = self.backend.volume_moves().await?.finish(ticket)?;
            return Ok(peer_routes::progress_response(progress));
        }
        self.post_to_peer(plan.to, format!("/shoal/moves/{ticket}/finish"), "")
            .await
    }

    /// Creates an empty volume on `node`, which may be this node (`me`).
    pub(super) async fn create_volume_on(
        &self,
        me: NodeId,
        node: NodeId,
        volume: &str,
    ) -> Result<(), ApiError> {
        if node == me {
            let volumes = self.backend.volumes().await?;
            volumes
                .create_volume(volume, &VolumeSettings::default())
                .await?;
            return Ok(());
        }

        let body = serde_json::json!({"Name": volume}).to_string();
        self.post_to_peer(node, "/shoal/volumes/create".to_owned(), body)
            .await
            .map(drop)
    }

    /// Sends a request to another node. Fails if the response is an error.
    pub(super) async fn post_to_peer(
        &self,
        node: NodeId,
        path: String,
        body: impl Into<Body>,
    ) -> Result<Response, ApiError> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(path)
            .header(header::HOST, "shoal")
            .body(body.into())
            .map_err(|error| ApiError::internal(error.to_string()))?;

        let response = self.backend.forward(node, request).await?;
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(ApiError::new(status, read_error_message(response).await)),
        }
    }
}

/// Relays the progress that a node reports to the client, until the move has reached the stage `until`. Fails if the
/// move fails. The stream stays open until the result is dropped.
async fn relay_progress(
    response: Response,
    lines: &mpsc::Sender<MoveProgress>,
    until: MoveStage,
) -> Result<impl Send, ApiError> {
    let bytes = response
        .into_body()
        .into_data_stream()
        .map_err(io::Error::other);
    let mut progress_lines = BufReader::new(StreamReader::new(bytes)).lines();

    while let Some(line) = progress_lines.next_line().await.map_err(connection_lost)? {
        let progress: MoveProgress =
            serde_json::from_str(&line).map_err(|error| ApiError::internal(error.to_string()))?;
        let stage = progress.stage;
        if stage == MoveStage::Failed {
            return Err(ApiError::unavailable(format!(
                "volume {}: {}",
                progress.volume, progress.error
            )));
        }

        // A slow client may miss intermediate lines, but not the last one.
        if progress.is_finished() {
            let _ = lines.send(progress).await;
        } else {
            let _ = lines.try_send(progress);
        }
        if stage == until {
            return Ok(progress_lines);
        }
    }

    Err(connection_lost("its response ended early"))
}

fn copy_failed(volume: &str, mut error: ApiError) -> ApiError {
    error.message = format!(
        "failed to copy volume {volume} to the destination: {}",
        error.message
    );
    error
}

fn connection_lost(error: impl Display) -> ApiError {
    ApiError::unavailable(format!(
        "lost the connection to the destination node: {error}"
    ))
}

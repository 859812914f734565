//! Directs a move of volumes: has the source offer them and the destination take them, and passes the progress on to
//! the client. This node may be either of the two. The data go directly from node to node.

use std::collections::BTreeSet;
use std::io;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use shoal_containers::driver::volumes::VolumeSettings;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::MoveProgress;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::peer_routes::{self, Offered};
use crate::error::read_refusal;
use crate::{Api, ApiError};

/// Upper bound on the lines of progress that wait for a client. Further lines are dropped, so that a slow client does
/// not hold up the move.
const LINES_MAX: usize = 64;

/// Volumes that move together because the same tasks use them.
pub(crate) struct Route {
    pub(crate) volumes: BTreeSet<String>,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// This node, which directs the move.
    pub(crate) me: NodeId,
}

impl Api {
    /// Starts a move in the background. Returns a response that streams its progress.
    pub(crate) fn begin(&self, route: Route) -> Response {
        let (lines, receiver) = mpsc::channel(LINES_MAX);
        let api = self.clone();
        tokio::spawn(async move {
            if let Err(error) = api.carry(&route, &lines).await {
                let failed =
                    MoveProgress { stage: "failed".to_owned(), error: error.message, ..MoveProgress::default() };
                let _ = lines.send(failed).await;
            }
        });
        let next = |mut receiver: mpsc::Receiver<MoveProgress>| async move {
            Some((peer_routes::line(&receiver.recv().await?), receiver))
        };
        Body::from_stream(stream::unfold(receiver, next).boxed()).into_response()
    }

    /// Moves the volumes of a route. All are copied before the first one changes its node, so that tasks stop only for
    /// the short final copies.
    async fn carry(&self, route: &Route, lines: &mpsc::Sender<MoveProgress>) -> Result<(), ApiError> {
        let tickets = try_join_all(route.volumes.iter().map(|volume| self.offer(route, volume))).await?;
        let take = async |(volume, ticket): (&String, &String)| {
            let taken = self.start_copy(route, volume, ticket, &tickets).await.map_err(|mut error| {
                error.message = format!("the other node cannot take volume {volume}: {}", error.message);
                error
            })?;
            follow(taken, lines, "copied").await
        };
        // The volumes wait on their new node as long as somebody listens there.
        let _listening = try_join_all(route.volumes.iter().zip(&tickets).map(take)).await?;
        let finish = async |ticket: &String| follow(self.finish(route, ticket).await?, lines, "moved").await.map(drop);
        try_join_all(tickets.iter().map(finish)).await.map(drop)
    }

    /// Has the source offer a volume. Returns the ticket of the offer.
    async fn offer(&self, route: &Route, volume: &str) -> Result<String, ApiError> {
        if route.from == route.me {
            return Ok(self.backend.volume_moves().await?.offer(volume, route.to).await?);
        }
        let answer = self.post(route.from, format!("/shoal/volumes/{volume}/offer?to={}", route.to), "").await?;
        let body = axum::body::to_bytes(answer.into_body(), 1024).await;
        let body = body.map_err(|error| ApiError::unavailable(error.to_string()))?;
        let offered: Offered = serde_json::from_slice(&body).map_err(|error| ApiError::internal(error.to_string()))?;
        peer_routes::check_ticket(&offered.ticket)?;
        Ok(offered.ticket)
    }

    /// Has the destination copy a volume. It takes the volumes of `all` tickets or none. Returns its progress.
    async fn start_copy(
        &self,
        route: &Route,
        volume: &str,
        ticket: &str,
        all: &[String],
    ) -> Result<Response, ApiError> {
        if route.to == route.me {
            let tickets = (ticket.to_owned(), all.iter().cloned().collect());
            return Ok(peer_routes::lines(
                self.backend.volume_moves().await?.receive_volume(volume, route.from, tickets).await?,
            ));
        }
        let from = route.from;
        let all = all.join(",");
        self.post(route.to, format!("/shoal/volumes/{volume}/take?from={from}&ticket={ticket}&with={all}"), "").await
    }

    /// Has the destination complete the move of a volume. Returns its progress.
    async fn finish(&self, route: &Route, ticket: &str) -> Result<Response, ApiError> {
        if route.to == route.me {
            return Ok(peer_routes::lines(self.backend.volume_moves().await?.finish(ticket)?));
        }
        self.post(route.to, format!("/shoal/moves/{ticket}/finish"), "").await
    }

    /// Creates an empty volume on a node, which may be this one, `me`.
    pub(crate) async fn create_on(&self, me: NodeId, node: NodeId, volume: &str) -> Result<(), ApiError> {
        if node == me {
            self.backend.volumes().await?.create_volume(volume, &VolumeSettings::default()).await?;
            return Ok(());
        }
        let body = serde_json::json!({"Name": volume}).to_string();
        self.post(node, "/shoal/volumes/create".to_owned(), body).await.map(drop)
    }

    /// Sends a request to another node. Fails if the answer is an error.
    async fn post(&self, node: NodeId, path: String, body: impl Into<Body>) -> Result<Response, ApiError> {
        let request = Request::builder().method(Method::POST).uri(path).header(header::HOST, "shoal").body(body.into());
        let request = request.map_err(|error| ApiError::internal(error.to_string()))?;
        let response = self.backend.forward(node, request).await?;
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(ApiError::new(status, read_refusal(response).await)),
        }
    }
}

/// Passes the progress that a node reports on to the client, until the move has reached the stage `until`. Fails if the
/// move fails. The node counts as listened to until the result is dropped.
async fn follow(answer: Response, lines: &mpsc::Sender<MoveProgress>, until: &str) -> Result<impl Send, ApiError> {
    let bytes = answer.into_body().into_data_stream().map_err(io::Error::other);
    let mut progress_lines = BufReader::new(StreamReader::new(bytes)).lines();
    let broken = |error: &dyn std::fmt::Display| {
        ApiError::unavailable(format!("lost the connection to the node that gets the volume: {error}"))
    };
    while let Some(line) = progress_lines.next_line().await.map_err(|error| broken(&error))? {
        let progress: MoveProgress =
            serde_json::from_str(&line).map_err(|error| ApiError::internal(error.to_string()))?;
        let stage = progress.stage.clone();
        if stage == "failed" {
            return Err(ApiError::unavailable(format!("volume {}: {}", progress.volume, progress.error)));
        }
        // A slow client may miss steps on the way, but not the end.
        if progress.is_over() {
            let _ = lines.send(progress).await;
        } else {
            let _ = lines.try_send(progress);
        }
        if stage == until {
            return Ok(progress_lines);
        }
    }
    Err(broken(&"its answer ended early"))
}

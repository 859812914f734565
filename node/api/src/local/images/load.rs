//! `docker load`: streams an image archive to this node, or to all ready nodes at once.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::{self, BoxStream};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_protocol::NodeId;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use crate::server::query::is_on;
use crate::snapshot::{NodeState, NodeView, Pick, Want};
use crate::{Api, ApiError};

/// Upper bound on pieces of an archive that wait for one node.
const PIECES_MAX: usize = 8;

/// Timeout for a node to accept a piece. Then the node is dropped, so that it does not delay the others.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// Upper bound on the bytes of another node's response.
const ANSWER_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Deserialize)]
pub(crate) struct LoadQuery {
    all: Option<String>,
}

impl LoadQuery {
    /// Returns true if every ready node is to store the images.
    pub(crate) fn on_all(&self) -> bool {
        is_on(self.all.as_deref())
    }
}

/// `POST /images/load`; with `all=1` every ready node stores the images.
pub(crate) async fn load(
    State(api): State<Api>,
    Query(query): Query<LoadQuery>,
    body: Body,
) -> Result<Response, ApiError> {
    let pieces = body.into_data_stream().map(|piece| piece.map_err(io::Error::other)).boxed();
    if !query.on_all() {
        let (feed, pieces_of_one) = Feed::new();
        let load = unless(feed.given_up.clone(), api.load_here(pieces_of_one));
        let ((), references) = join(pump(pieces, vec![feed]), load).await;
        return Ok(answer(references?.iter().map(|reference| loaded(reference, None))));
    }
    let snapshot = api.backend.snapshot(Want { nodes: Pick::All, ..Want::default() }).await?;
    let ready: Vec<NodeView> =
        snapshot.nodes.into_iter().filter(|node| node.id == snapshot.me || node.state == NodeState::Ready).collect();
    let mut feeds = Vec::new();
    let mut loads = Vec::new();
    for node in &ready {
        let (feed, pieces_of_one) = Feed::new();
        loads.push(unless(feed.given_up.clone(), api.load_on(snapshot.me, node.id, pieces_of_one)));
        feeds.push(feed);
    }
    let ((), results) = join(pump(pieces, feeds), join_all(loads)).await;
    let lines = ready.iter().zip(results).flat_map(|(node, result)| match result {
        Ok(references) => references.iter().map(|reference| loaded(reference, Some(node.hostname()))).collect(),
        Err(error) => vec![json!({"error": format!("{}: {error}", node.hostname())})],
    });
    Ok(answer(lines))
}

type Pieces = BoxStream<'static, io::Result<Bytes>>;

/// The sending end of an upload to one node.
struct Feed {
    pieces: mpsc::Sender<io::Result<Bytes>>,
    given_up: CancellationToken,
}

impl Feed {
    fn new() -> (Self, Pieces) {
        let (sender, waiting) = mpsc::channel(PIECES_MAX);
        let next = |mut waiting: mpsc::Receiver<_>| async move { waiting.recv().await.map(|piece| (piece, waiting)) };
        (Self { pieces: sender, given_up: CancellationToken::new() }, stream::unfold(waiting, next).boxed())
    }

    /// Sends a piece; returns false if the node accepts no more.
    async fn send(&self, piece: io::Result<Bytes>) -> bool {
        match tokio::time::timeout(PIECE_TIMEOUT, self.pieces.send(piece)).await {
            Ok(sent) => sent.is_ok(),
            Err(_) => {
                self.given_up.cancel();
                false
            }
        }
    }
}

/// Waits for the result of an upload to a node, or fails if the node was dropped.
async fn unless<T>(
    given_up: CancellationToken,
    load: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::select! {
        result = load => result,
        () = given_up.cancelled() => {
            Err(ApiError::unavailable(format!("accepted no data for {} s", PIECE_TIMEOUT.as_secs())))
        }
    }
}

/// Sends each piece to every node. If the upload breaks off, all nodes get an error, so that none takes a part for the
/// whole archive. The upload is read to its end even if no node needs it: a client reads the response only after it has
/// sent everything.
async fn pump(mut pieces: Pieces, mut feeds: Vec<Feed>) {
    while let Some(piece) = pieces.next().await {
        let copy = || match &piece {
            Ok(bytes) => Ok(bytes.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        let wants_more = join_all(feeds.iter().map(|feed| feed.send(copy()))).await;
        let mut wants_more = wants_more.into_iter();
        feeds.retain(|_| wants_more.next().unwrap_or(false));
        if piece.is_err() {
            return;
        }
    }
}

fn loaded(reference: &str, hostname: Option<&str>) -> Value {
    let place = hostname.map_or_else(String::new, |hostname| format!(" on {hostname}"));
    json!({"stream": format!("Loaded image: {reference}{place}\n")})
}

fn answer(lines: impl Iterator<Item = Value>) -> Response {
    let text: String = lines.map(|line| format!("{line}\n")).collect();
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

impl Api {
    async fn load_here(&self, pieces: Pieces) -> Result<Vec<String>, ApiError> {
        let references = self.backend.load_image(Box::new(StreamReader::new(pieces))).await?;
        for reference in &references {
            let id = self.image_id(reference).await;
            self.tell_of_image("load", &id, &id);
        }
        Ok(references)
    }

    async fn load_on(&self, me: NodeId, node: NodeId, pieces: Pieces) -> Result<Vec<String>, ApiError> {
        if node == me {
            return self.load_here(pieces).await;
        }
        let request = Request::builder()
            .method(Method::POST)
            .uri("/images/load")
            .header(header::HOST, "shoal")
            .body(Body::from_stream(pieces))
            .map_err(|error| ApiError::internal(error.to_string()))?;
        let response = self.backend.forward(node, request).await?;
        let status = response.status();
        let body = http_body_util::Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| ApiError::internal(format!("failed to read its answer: {error}")))?.to_bytes();
        if !status.is_success() {
            let message = serde_json::from_slice::<Value>(&body).ok();
            let message = message.as_ref().and_then(|message| message["message"].as_str()).unwrap_or_default();
            return Err(ApiError::new(status, message));
        }
        let lines = serde_json::Deserializer::from_slice(&body).into_iter::<Value>();
        let texts = lines.filter_map(|line| line.ok()?["stream"].as_str().map(str::to_owned));
        Ok(texts.filter_map(|text| Some(text.strip_prefix("Loaded image: ")?.trim().to_owned())).collect())
    }
}

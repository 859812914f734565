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

use crate::server::query::is_true;
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// Upper bound on chunks of an archive that wait for one node.
const QUEUED_CHUNKS_MAX: usize = 8;

/// Timeout for a node to accept a chunk. Then the node is dropped, so that it does not delay the others.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Upper bound on the bytes of another node's response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Deserialize)]
pub(crate) struct LoadQuery {
    all: Option<String>,
}

impl LoadQuery {
    /// Returns true if every ready node is to store the images.
    pub(crate) fn is_for_all_nodes(&self) -> bool {
        is_true(self.all.as_deref())
    }
}

/// `POST /images/load`; with `all=1` every ready node stores the images.
pub(crate) async fn load(
    State(api): State<Api>,
    Query(query): Query<LoadQuery>,
    body: Body,
) -> Result<Response, ApiError> {
    let chunks = body
        .into_data_stream()
        .map(|chunk| chunk.map_err(io::Error::other))
        .boxed();
    if !query.is_for_all_nodes() {
        let (upload, node_chunks) = Upload::new();
        let load = unless_aborted(upload.aborted.clone(), api.load_locally(node_chunks));
        let ((), references) = join(broadcast(chunks, vec![upload]), load).await;
        return Ok(json_lines_response(
            references?
                .iter()
                .map(|reference| loaded_line(reference, None)),
        ));
    }
    let snapshot = api
        .backend
        .snapshot(SnapshotQuery {
            nodes: Selector::All,
            ..SnapshotQuery::default()
        })
        .await?;
    let ready: Vec<NodeView> = snapshot
        .nodes
        .into_iter()
        .filter(|node| node.id == snapshot.me || node.state == NodeState::Ready)
        .collect();
    let results = api.load_on_nodes(snapshot.me, &ready, chunks).await;
    let lines = ready
        .iter()
        .zip(results)
        .flat_map(|(node, result)| match result {
            Ok(references) => references
                .iter()
                .map(|reference| loaded_line(reference, Some(node.hostname())))
                .collect(),
            Err(error) => vec![json!({"error": format!("{}: {error}", node.hostname())})],
        });
    Ok(json_lines_response(lines))
}

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// The sending end of an upload to one node.
struct Upload {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    aborted: CancellationToken,
}

impl Upload {
    fn new() -> (Self, Chunks) {
        let (sender, waiting) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let next = |mut waiting: mpsc::Receiver<_>| async move {
            waiting.recv().await.map(|chunk| (chunk, waiting))
        };
        (
            Self {
                chunks: sender,
                aborted: CancellationToken::new(),
            },
            stream::unfold(waiting, next).boxed(),
        )
    }

    /// Sends a chunk; returns false if the node accepts no more.
    async fn send(&self, chunk: io::Result<Bytes>) -> bool {
        match tokio::time::timeout(CHUNK_TIMEOUT, self.chunks.send(chunk)).await {
            Ok(sent) => sent.is_ok(),
            Err(_) => {
                self.aborted.cancel();
                false
            }
        }
    }
}

/// Waits for the result of an upload to a node, or fails if the node was dropped.
async fn unless_aborted<T>(
    aborted: CancellationToken,
    load: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::select! {
        result = load => result,
        () = aborted.cancelled() => {
            Err(ApiError::unavailable(format!("accepted no data for {} s", CHUNK_TIMEOUT.as_secs())))
        }
    }
}

/// Sends each chunk to every node. If the upload breaks off, all nodes get an error, so that none loads a truncated
/// archive. The upload is read to its end even if no node needs it: a client reads the response only after it has sent
/// everything.
async fn broadcast(mut chunks: Chunks, mut uploads: Vec<Upload>) {
    while let Some(chunk) = chunks.next().await {
        let copy = || match &chunk {
            Ok(bytes) => Ok(bytes.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        let wants_more = join_all(uploads.iter().map(|upload| upload.send(copy()))).await;
        let mut wants_more = wants_more.into_iter();
        uploads.retain(|_| wants_more.next().unwrap_or(false));
        if chunk.is_err() {
            return;
        }
    }
}

fn loaded_line(reference: &str, hostname: Option<&str>) -> Value {
    let suffix = hostname.map_or_else(String::new, |hostname| format!(" on {hostname}"));
    json!({"stream": format!("Loaded image: {reference}{suffix}\n")})
}

fn json_lines_response(lines: impl Iterator<Item = Value>) -> Response {
    let text: String = lines.map(|line| format!("{line}\n")).collect();
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

impl Api {
    /// Streams one archive to several nodes. Returns for each the references that it has stored.
    pub(crate) async fn load_on_nodes(
        &self,
        me: NodeId,
        nodes: &[NodeView],
        chunks: Chunks,
    ) -> Vec<Result<Vec<String>, ApiError>> {
        let mut uploads = Vec::new();
        let mut loads = Vec::new();
        for node in nodes {
            let (upload, node_chunks) = Upload::new();
            loads.push(unless_aborted(
                upload.aborted.clone(),
                self.load_on_node(me, node.id, node_chunks),
            ));
            uploads.push(upload);
        }
        join(broadcast(chunks, uploads), join_all(loads)).await.1
    }

    async fn load_locally(&self, chunks: Chunks) -> Result<Vec<String>, ApiError> {
        let references = self
            .backend
            .load_image(Box::new(StreamReader::new(chunks)))
            .await?;
        for reference in &references {
            let id = self.image_id(reference).await;
            self.emit_image_event("load", &id, &id);
        }
        Ok(references)
    }

    async fn load_on_node(
        &self,
        me: NodeId,
        node: NodeId,
        chunks: Chunks,
    ) -> Result<Vec<String>, ApiError> {
        if node == me {
            return self.load_locally(chunks).await;
        }
        let request = Request::builder()
            .method(Method::POST)
            .uri("/images/load")
            .header(header::HOST, "shoal")
            .body(Body::from_stream(chunks))
            .map_err(|error| ApiError::internal(error.to_string()))?;
        let response = self.backend.forward(node, request).await?;
        let status = response.status();
        let body = http_body_util::Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await;
        let body = body
            .map_err(|error| {
                ApiError::internal(format!("failed to read the node's response: {error}"))
            })?
            .to_bytes();
        if !status.is_success() {
            let message = serde_json::from_slice::<Value>(&body).ok();
            let message = message
                .as_ref()
                .and_then(|message| message["message"].as_str())
                .unwrap_or_default();
            return Err(ApiError::new(status, message));
        }
        let lines = serde_json::Deserializer::from_slice(&body).into_iter::<Value>();
        let texts = lines.filter_map(|line| line.ok()?["stream"].as_str().map(str::to_owned));
        Ok(texts
            .filter_map(|text| Some(text.strip_prefix("Loaded image: ")?.trim().to_owned()))
            .collect())
    }
}

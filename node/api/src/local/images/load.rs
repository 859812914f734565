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
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_protocol::NodeId;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use crate::server::query::is_true;
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// Upper bound on the chunks of an archive that are queued for one node.
const QUEUED_CHUNKS_MAX: usize = 8;

/// Timeout for a node to accept a chunk. A slower node is dropped, so that it does not delay the others.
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
    let lines = if query.is_for_all_nodes() {
        load_on_ready_nodes(&api, chunks).await?
    } else {
        load_on_this_node(&api, chunks).await?
    };

    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

/// Loads an archive on this node, and returns the lines of the response.
async fn load_on_this_node(api: &Api, chunks: Chunks) -> Result<Vec<Value>, ApiError> {
    let (upload, node_chunks) = Upload::new();
    let load = unless_aborted(upload.aborted.clone(), api.load_locally(node_chunks));
    let ((), references) = join(broadcast(chunks, vec![upload]), load).await;

    Ok(references?
        .iter()
        .map(|reference| loaded_line(reference, None))
        .collect())
}

/// Loads an archive on all ready nodes, and returns the lines of the response. A node that fails gets an error line.
async fn load_on_ready_nodes(api: &Api, chunks: Chunks) -> Result<Vec<Value>, ApiError> {
    let query = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(query).await?;
    let mut ready = snapshot.nodes;
    ready.retain(|node| node.id == snapshot.me || node.state == NodeState::Ready);

    let results = api.load_on_nodes(snapshot.me, &ready, chunks).await;

    let mut lines = Vec::new();
    for (node, result) in ready.iter().zip(results) {
        let hostname = node.hostname();
        match result {
            Ok(references) => {
                lines.extend(
                    references
                        .iter()
                        .map(|reference| loaded_line(reference, Some(hostname))),
                );
            }
            Err(error) => lines.push(json!({"error": format!("{hostname}: {error}")})),
        }
    }
    Ok(lines)
}

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// The sending end of an upload to one node.
struct Upload {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    aborted: CancellationToken,
}

impl Upload {
    fn new() -> (Self, Chunks) {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let upload = Self {
            chunks: sender,
            aborted: CancellationToken::new(),
        };
        let chunks = stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|chunk| (chunk, receiver))
        });
        (upload, chunks.boxed())
    }

    /// Sends a chunk; returns false if the node accepts no more.
    async fn send(&self, chunk: io::Result<Bytes>) -> bool {
        match tokio::time::timeout(CHUNK_TIMEOUT, self.chunks.send(chunk)).await {
            Ok(sent) => sent.is_ok(),
            Err(_) => {
                tracing::debug!(timeout = ?CHUNK_TIMEOUT, "a node accepts no more image data; aborting its upload");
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
        let sends = uploads
            .iter()
            .map(|upload| upload.send(clone_chunk(&chunk)));
        let mut wants_more = join_all(sends).await.into_iter();
        uploads.retain(|_| wants_more.next().unwrap_or(false));
        if chunk.is_err() {
            return;
        }
    }
}

fn clone_chunk(chunk: &io::Result<Bytes>) -> io::Result<Bytes> {
    match chunk {
        Ok(bytes) => Ok(bytes.clone()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}

fn loaded_line(reference: &str, hostname: Option<&str>) -> Value {
    let suffix = match hostname {
        Some(hostname) => format!(" on {hostname}"),
        None => String::new(),
    };
    json!({"stream": format!("Loaded image: {reference}{suffix}\n")})
}

/// Returns the reference in a line of another node's response; `None` for any other kind of line.
fn loaded_reference(line: &Value) -> Option<String> {
    let reference = line["stream"].as_str()?.strip_prefix("Loaded image: ")?;
    Some(reference.trim().to_owned())
}

impl Api {
    /// Streams one archive to several nodes. Returns, for each node, the references that it has stored.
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

        let ((), results) = join(broadcast(chunks, uploads), join_all(loads)).await;
        results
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
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| {
                ApiError::internal(format!("failed to read the node's response: {error}"))
            })?
            .to_bytes();
        if !status.is_success() {
            let error: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = error["message"].as_str().unwrap_or_default();
            return Err(ApiError::new(status, message));
        }

        let lines = serde_json::Deserializer::from_slice(&body).into_iter::<Value>();
        Ok(lines
            .filter_map(|line| loaded_reference(&line.ok()?))
            .collect())
    }
}

//! The images of this node, and uploads of images to all nodes at once.

pub(crate) mod commit;
pub(crate) mod pull;
pub(crate) mod save;

use std::cmp::Ordering;
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::{self, BoxStream};
use http_body_util::BodyExt;
use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::{DriverError, RemovedImage};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::Image;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use self::commit::Wishes;
use self::pull::CreateQuery;
use crate::render;
use crate::server::filters::Filters;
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
pub(crate) struct ListQuery {
    filters: Option<String>,
}

/// `GET /images/json`, and `GET /shoal/images?node=NODE`.
pub(crate) async fn list(State(api): State<Api>, Query(query): Query<ListQuery>) -> Result<Json<Vec<Image>>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &["before", "dangling", "label", "reference", "since"])?;
    let mut images = api.backend.images().await?;
    for (key, order) in [("before", Ordering::Less), ("since", Ordering::Greater)] {
        for name in filters.values(key) {
            let other = api.backend.inventory().await?.image(&name).await?.info.created;
            images.retain(|image| image.created.cmp(&other) == order);
        }
    }
    if !filters.values("label").is_empty() {
        let mut labelled = api.backend.inventory().await?.image_details().await?;
        labelled.retain(|image| filters.labels("label", &image.labels()));
        images.retain(|image| labelled.iter().any(|other| other.info.id == image.id));
    }
    images.retain(|image| filters.any("dangling", |wanted| is_on(Some(wanted)) == image.tags.is_empty()));
    // Scripts remove what is listed, so other tags of an image are left out.
    images.retain_mut(|image| {
        image.tags.retain(|tag| filters.any("reference", |wanted| is_named(tag, wanted)));
        !image.tags.is_empty() || filters.values("reference").is_empty()
    });
    Ok(Json(images.iter().map(render::image_summary).collect()))
}

/// Returns true if a pattern fits a tag or its repository. As in Go's `path.Match`, `*` and `?` stand for no `/`.
fn is_named(tag: &str, pattern: &str) -> bool {
    let pattern = regex::escape(pattern).replace(r"\*", "[^/]*").replace(r"\?", "[^/]");
    let repository = tag.rsplit_once(':').map_or(tag, |(repository, _)| repository);
    Regex::new(&format!("^{pattern}$")).is_ok_and(|pattern| pattern.is_match(tag) || pattern.is_match(repository))
}

/// `POST /images/create`, which pulls an image or imports one.
pub(crate) async fn create(
    State(api): State<Api>,
    Query(pairs): Query<Vec<(String, String)>>,
    Query(query): Query<CreateQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    query.check_platform()?;
    if pairs.iter().any(|(name, value)| name == "fromSrc" && !value.is_empty()) {
        return commit::import(&api, &Wishes(pairs), body).await;
    }
    pull::pull(&api, &query, &headers).await
}

/// `GET /images/{name}/json`, `/history` and `/get`.
pub(crate) async fn inspect(State(api): State<Api>, Path(path): Path<String>) -> Result<Response, ApiError> {
    if let Some(name) = path.strip_suffix("/get") {
        return save::save(&api, vec![name.to_owned()]).await;
    }
    if let Some(name) = path.strip_suffix("/history") {
        return Ok(Json(render::image_history(&api.backend.inventory().await?.image(name).await?)).into_response());
    }
    if path == "search" {
        return Err(ApiError::meaningless("searching a registry without Docker Engine", "use the registry's web page"));
    }
    let Some(name) = path.strip_suffix("/json") else {
        return Err(ApiError::unsupported(&format!("this operation on images (GET /images/{path})")));
    };
    let image = match api.backend.inventory().await?.image(name).await {
        Err(DriverError::NoSuchImage { .. }) => {
            let message = format!("no such image: {name}: No such image: {name}");
            return Err(ApiError::new(StatusCode::NOT_FOUND, message));
        }
        image => image?,
    };
    Ok(Json(render::image(&image)).into_response())
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct TagQuery {
    repo: String,
    tag: String,
}

/// `POST /images/{name}/tag` and `/push`.
pub(crate) async fn tag(
    State(api): State<Api>,
    Path(path): Path<String>,
    Query(TagQuery { repo, tag }): Query<TagQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if let Some(name) = path.strip_suffix("/push") {
        return save::push(&api, name, &tag, &headers).await;
    }
    let Some(image) = path.strip_suffix("/tag") else {
        return Err(ApiError::unsupported(&format!("this operation on images (POST /images/{path})")));
    };
    let name = if tag.is_empty() { repo } else { format!("{repo}:{tag}") };
    api.backend.inventory().await?.tag(image, &name).await?;
    api.tell_of_image("tag", &api.image_id(&name).await, &name);
    Ok(StatusCode::CREATED.into_response())
}

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveQuery {
    force: Option<String>,
}

/// `DELETE /images/{name}`. With `force=1`, containers that have stopped do not keep the image.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<Json<Value>, ApiError> {
    let removed = api.remove_image(&name, is_on(query.force.as_deref())).await?;
    Ok(Json(removal(&removed).collect()))
}

/// Returns the lines by which Docker tells what a removal has changed.
pub(crate) fn removal(removed: &RemovedImage) -> impl Iterator<Item = Value> {
    let untagged = removed.untagged.iter().map(|reference| json!({"Untagged": reference}));
    untagged.chain(removed.deleted.iter().map(|id| json!({"Deleted": id})))
}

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

impl Api {
    async fn load_here(&self, pieces: Pieces) -> Result<Vec<String>, ApiError> {
        let references = self.backend.load_image(Box::new(StreamReader::new(pieces))).await?;
        for reference in &references {
            let id = self.image_id(reference).await;
            self.tell_of_image("load", &id, &id);
        }
        Ok(references)
    }

    pub(crate) async fn remove_image(&self, name: &str, force: bool) -> Result<RemovedImage, DriverError> {
        let id = self.image_id(name).await;
        let removed = self.backend.remove_image(name, force).await?;
        let actions = removed.untagged.iter().map(|_| "untag").chain(removed.deleted.iter().map(|_| "delete"));
        actions.for_each(|action| self.tell_of_image(action, &id, &id));
        Ok(removed)
    }

    /// Returns the identifier of an image, for an event; the name if somebody has removed it meanwhile.
    async fn image_id(&self, name: &str) -> String {
        let found = async { self.backend.inventory().await.ok()?.image(name).await.ok() };
        found.await.map_or_else(|| name.to_owned(), |image| image.info.id)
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

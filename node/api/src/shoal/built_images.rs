//! Copies the images that `shoal stack deploy` has built from a manager to the nodes that lack them.

use std::io;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::Value;
use shoal_control::quota::Limits;
use shoal_protocol::ServiceId;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::validate::read_template;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node};
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError, read_error_message};

/// Images that this node sends for tasks at once, and to one node. Further requests wait.
pub(crate) const TRANSFER_LIMITS: Limits = Limits {
    total: 8,
    per_source: 1,
    local_reserve: 0,
};

#[derive(Debug, Deserialize)]
pub(super) struct DistributeQuery {
    image: String,
}

/// `POST /shoal/images/distribute`: copies an image of this node to the ready nodes that lack it. Returns a warning for
/// each node on which that failed.
pub(super) async fn distribute(
    State(api): State<Api>,
    Query(query): Query<DistributeQuery>,
) -> Result<Json<Vec<String>>, ApiError> {
    let image = parse_built(&query.image)?;
    let snapshot = api
        .backend
        .snapshot(SnapshotQuery {
            nodes: Selector::All,
            ..SnapshotQuery::default()
        })
        .await?;
    let mut nodes = snapshot.nodes;
    nodes.retain(|node| node.id != snapshot.me && node.state == NodeState::Ready);
    let probes = stream::iter(nodes)
        .map(|node| async { (!has_image(&api, &node, &image).await).then_some(node) });
    let lacking: Vec<NodeView> = probes
        .buffered(CONCURRENT_NODES_MAX)
        .filter_map(std::future::ready)
        .collect()
        .await;
    if lacking.is_empty() {
        return Ok(Json(Vec::new()));
    }
    let archive = save(&api, &image)
        .await?
        .into_data_stream()
        .map_err(io::Error::other)
        .boxed();
    let results = api.load_on_nodes(snapshot.me, &lacking, archive).await;
    let warnings = lacking.iter().zip(results).filter_map(|(node, result)| {
        Some(format!(
            "failed to copy image {image} to {}: {}; a task there tries again",
            node.hostname(),
            result.err()?
        ))
    });
    Ok(Json(warnings.collect()))
}

/// `GET /tasks/{id}/image`: the archive of a task's built image. Only the task's node gets it.
pub(super) async fn of_task(
    State(api): State<Api>,
    Path(name): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Body, ApiError> {
    let (_, view) = api.task(&name).await?;
    let Some(peer) = peer
        .map(|Extension(FromPeer(node, _))| node)
        .filter(|peer| view.task.node == Some(*peer))
    else {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "only a task's node gets its image; use 'shoal image save'",
        ));
    };
    let template = view
        .task
        .template
        .json()
        .and_then(|json| read_template(json).ok());
    let template = template.ok_or_else(|| ApiError::not_found("template of task", &name))?;
    let image = parse_built(&template.container_spec.image)?;
    let permit = api.image_transfer_permits.acquire(peer).await;
    let archive = save(&api, &image).await?.into_data_stream();
    Ok(Body::from_stream(archive.inspect(move |_| {
        let _held = &permit;
    })))
}

/// References consist of characters that need no escaping in a URL.
fn parse_built(image: &str) -> Result<Reference, ApiError> {
    let invalid = || {
        ApiError::invalid(format!(
            "{image} was not built by 'shoal stack deploy'; use 'shoal image load --all'"
        ))
    };
    Reference::parse(image)
        .filter(|_| is_built(image))
        .ok_or_else(invalid)
}

async fn has_image(api: &Api, node: &NodeView, image: &Reference) -> bool {
    let path = format!("/shoal/tagged?tag={image}&service={}", ServiceId(0));
    query_node::<Value>(api, node, &path)
        .await
        .is_ok_and(|tagged| tagged["Id"] != "")
}

async fn save(api: &Api, image: &Reference) -> Result<Body, ApiError> {
    let Some(engine) = api.backend.engine() else {
        return Ok(Body::from_stream(
            api.backend
                .inventory()
                .await?
                .save(vec![image.to_string()])
                .await?,
        ));
    };
    // The engine writes the whole archive before it responds, so only the caller's own timeout applies.
    let request = Request::get(format!("/images/get?names={image}"))
        .header(header::HOST, "docker")
        .body(Body::empty());
    let response = engine
        .forward(request.map_err(|error| ApiError::internal(error.to_string()))?)
        .await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(ApiError::new(status, read_error_message(response).await)),
    }
}

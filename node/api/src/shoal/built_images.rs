//! Copies the images that `shoal stack deploy` has built from a manager to the nodes that lack them.

use std::io;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::Value;
use shoal_control::limits::quota::Limits;
use shoal_protocol::ServiceId;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::validate::read_template;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node};
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError, read_error_message};

/// Limits on concurrent image transfers for tasks: in total and per node. Further requests wait.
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
    let selection = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;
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

    let mut warnings = Vec::new();
    for (node, result) in lacking.iter().zip(results) {
        if let Err(error) = result {
            warnings.push(format!(
                "failed to copy image {image} to {}: {error}; a task on that node will retry",
                node.hostname()
            ));
        }
    }
    Ok(Json(warnings))
}

/// `GET /tasks/{id}/image`: returns the archive of a task's built image. Only the task's node may fetch it.
pub(super) async fn of_task(
    State(api): State<Api>,
    Path(name): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Body, ApiError> {
    let (_, view) = api.task(&name).await?;
    let peer = match peer {
        Some(Extension(FromPeer(node, _))) if view.task.node == Some(node) => node,
        Some(_) | None => {
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "only a task's node may fetch its image; use 'shoal image save'",
            ));
        }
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
    // The stream owns the permit, so it is released only when the transfer ends.
    Ok(Body::from_stream(archive.inspect(move |_| {
        let _held = &permit;
    })))
}

/// Parses the reference of a built image. A reference consists of characters that need no escaping in a URL.
fn parse_built(image: &str) -> Result<Reference, ApiError> {
    match Reference::parse(image) {
        Some(reference) if is_built(image) => Ok(reference),
        Some(_) | None => Err(ApiError::invalid(format!(
            "{image} was not built by 'shoal stack deploy'; use 'shoal image load --all'"
        ))),
    }
}

async fn has_image(api: &Api, node: &NodeView, image: &Reference) -> bool {
    let path = format!("/shoal/tagged?tag={image}&service={}", ServiceId(0));
    query_node::<Value>(api, node, &path)
        .await
        .is_ok_and(|tagged| tagged["Id"] != "")
}

async fn save(api: &Api, image: &Reference) -> Result<Body, ApiError> {
    let Some(engine) = api.backend.engine() else {
        let inventory = api.backend.inventory().await?;
        let archive = inventory.save(vec![image.to_string()]).await?;
        return Ok(Body::from_stream(archive));
    };

    // The engine writes the whole archive before it responds, so only the caller's own timeout applies.
    let request = Request::get(format!("/images/get?names={image}"))
        .header(header::HOST, "docker")
        .body(Body::empty())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let response = engine.forward(request).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(ApiError::new(status, read_error_message(response).await)),
    }
}

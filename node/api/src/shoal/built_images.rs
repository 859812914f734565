//! Copies the images that `shoal stack deploy` has built from a manager to the nodes that lack them.

use std::io;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::{Extension, Json};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::Value;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::ContainerSpec;
use shoal_protocol::spec::validate::read_template;
use shoal_protocol::{NodeId, ServiceId};
use shoal_semaphore::Limits;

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

#[derive(Debug, Deserialize)]
pub(super) struct ImageQuery {
    /// Selects among the images of a service.
    image: String,
}

/// `GET /tasks/{id}/image`: returns the archive of an image that was built or loaded, for the node of a task. A node
/// that keeps a spare may name any task of the service, or its stand-in.
pub(super) async fn of_task(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<ImageQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Body, ApiError> {
    let forbidden = || {
        let text = "only a task's node may fetch its image; use 'shoal image save'";
        ApiError::new(StatusCode::FORBIDDEN, text)
    };
    let Some(Extension(FromPeer(peer, _))) = peer else {
        return Err(forbidden());
    };

    let mut containers = containers_for(&api, peer, &name).await?.into_iter();
    let container = containers
        .find(|container| container.image == query.image)
        .ok_or_else(forbidden)?;
    let image = match find_loaded(&api, &container).await? {
        Some(loaded) if api.backend.shares_images() => loaded,
        Some(_) | None => parse_built(&container.image)?,
    };

    let permit = api.image_transfer_permits.acquire(peer).await;
    let archive = save(&api, &image).await?.into_data_stream();
    // The stream owns the permit, so it is released only when the transfer ends.
    Ok(Body::from_stream(archive.inspect(move |_| {
        let _held = &permit;
    })))
}

/// Returns the containers whose images a node may fetch on behalf of a task, or of a service's stand-in.
async fn containers_for(
    api: &Api,
    node: NodeId,
    task: &str,
) -> Result<Vec<ContainerSpec>, ApiError> {
    let Ok((_, view)) = api.task(task).await else {
        let service = task
            .parse()
            .map_err(|_| ApiError::not_found("task", task))?;
        return api.backend.spares_kept_by(node, service).await;
    };
    if view.task.node != Some(node) {
        return api.backend.spares_kept_by(node, view.service).await;
    }

    let json = view.task.template.json();
    let template = json.and_then(|json| read_template(json).ok());
    let template = template.ok_or_else(|| ApiError::not_found("template of task", task))?;
    Ok(vec![template.container_spec])
}

/// Returns the tag of a container's image, if it names the image here that the service has pinned by its ID.
async fn find_loaded(api: &Api, container: &ContainerSpec) -> Result<Option<Reference>, ApiError> {
    let Some(reference) = Reference::parse(&container.image).map(Reference::with_default_tag)
    else {
        return Ok(None);
    };

    let (ids, tag) = (container.image_ids(), reference.tagged());
    let is_pinned = api.backend.images().await?.iter().any(|image| {
        ids.contains(&image.id.as_str()) && tag.as_ref().is_some_and(|tag| image.tags.contains(tag))
    });
    Ok(is_pinned.then_some(reference))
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

//! `/nodes`: lists, inspects, updates and removes the nodes of the cluster.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::TlsInfo;
use shoal_protocol::labels::{self, Place};
use shoal_protocol::spec::NodeSpec;
use shoal_protocol::write::Write;

use crate::server::caller::FromPeer;
use crate::server::filters::Filters;
use crate::server::query;
use crate::shoal::cluster_secret;
use crate::snapshot::{NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError, Snapshot, render};

/// The supported filter keys of listings.
const FILTERS: [&str; 6] = ["id", "label", "membership", "name", "node.label", "role"];

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    filters: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ForceQuery {
    force: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct UpdateQuery {
    version: Option<String>,
}

/// `GET /nodes`.
pub(crate) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
) -> Result<Response, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    let selection = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;

    let nodes: Vec<_> = snapshot
        .nodes
        .iter()
        .filter(|node| matches_filters(node, &filters))
        .map(|node| render::node(node, &tls_info(&snapshot, node)))
        .collect();
    render::listing(&nodes)
}

/// Returns the root certificate under which a node's certificate was issued, according to the node's status.
fn tls_info(snapshot: &Snapshot, node: &NodeView) -> TlsInfo {
    let Some(cluster) = &snapshot.cluster else {
        return TlsInfo::default();
    };

    let age = node.status.as_ref().map_or(0, |status| {
        cluster
            .key_generation
            .saturating_sub(status.granted.key_generation)
    });
    let former = usize::try_from(age)
        .ok()
        .and_then(|age| cluster.former_roots.get(age.checked_sub(1)?));
    render::tls_info(former.unwrap_or(&cluster.root_pem))
}

fn matches_filters(node: &NodeView, filters: &Filters) -> bool {
    let no_labels = BTreeMap::new();
    let engine_labels = node
        .status
        .as_ref()
        .map_or(&no_labels, |status| &status.engine_labels);

    filters.any("id", |id| node.id.to_string().starts_with(id))
        && filters.any("name", |name| node.hostname().starts_with(name))
        && filters.any("role", |role| node.spec.role.to_string() == role)
        // A node is listed only once it was admitted, so there is no other membership.
        && filters.any("membership", |membership| membership == "accepted")
        && filters.labels("node.label", &node.spec.labels)
        && filters.labels("label", engine_labels)
}

/// `GET /nodes/{id}`.
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<impl serde::Serialize>, ApiError> {
    let (snapshot, node) = api.node(&name).await?;
    Ok(Json(render::node(&node, &tls_info(&snapshot, &node))))
}

/// `POST /nodes/{id}/update`.
pub(crate) async fn update(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<UpdateQuery>,
    body: String,
) -> Result<StatusCode, ApiError> {
    let version = query::version("node", query.version.as_deref())?;
    // In Docker the engine refuses a malformed spec, so the message lacks the prefix of Swarm's errors.
    let spec = NodeSpec::parse(&body).map_err(|error| ApiError::invalid(error.to_string()))?;
    let (_, node) = api.node(&name).await?;
    labels::check(&spec.labels, Some(&node.spec.labels), Place::Node)?;

    let write = Write::UpdateNode {
        id: node.id,
        version,
        spec: spec.to_json(),
    };
    let written = api.backend.write(write).await?;
    api.wait_for_node(node.id, written.index).await;
    Ok(StatusCode::OK)
}

/// `POST /shoal/self/drain` and `POST /shoal/self/resume`: a peer drains or resumes itself. It cannot do this for
/// another node.
pub(crate) async fn drain_or_resume_peer(
    State(api): State<Api>,
    Path(action): Path<String>,
    peer: Option<Extension<FromPeer>>,
) -> Result<StatusCode, ApiError> {
    let is_back = match action.as_str() {
        "drain" => false,
        "resume" => true,
        _ => return Err(ApiError::not_found("page", &action)),
    };
    let Some(Extension(FromPeer(id, _))) = peer else {
        return Err(ApiError::not_found("page", &action));
    };

    api.backend
        .write(Write::DrainForShutdown { id, is_back })
        .await?;
    Ok(StatusCode::OK)
}

/// `DELETE /nodes/{id}`.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<ForceQuery>,
) -> Result<StatusCode, ApiError> {
    let (_, node) = api.node(&name).await?;
    let force = query::is_true(query.force.as_deref());

    // A client that disconnects must not leave the node removed while it still knows the cluster secret.
    let removal = tokio::spawn(remove_node(api, node.id, force)).await;
    removal.map_err(|error| ApiError::internal(error.to_string()))??;
    Ok(StatusCode::OK)
}

/// Removes a node. A forced removal then replaces the cluster secret, of which the node can no longer learn.
async fn remove_node(api: Api, id: NodeId, force: bool) -> Result<(), ApiError> {
    api.backend.write(Write::RemoveNode { id, force }).await?;
    api.wait_for_node(id, 0).await;
    if !force {
        return Ok(());
    }

    cluster_secret::replace_if_set(&api).await.map_err(|error| {
        ApiError::unavailable(format!(
            "node {id} is removed, but the cluster secret was not replaced: {}; run 'shoal cluster-secret --rotate' on \
             another manager",
            error.message
        ))
    })
}

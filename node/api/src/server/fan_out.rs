//! Fans a query out to the nodes of the cluster, each of which responds for itself.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use shoal_protocol::NodeId;
use tokio::time::timeout;

use crate::error::read_error_message;
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// Upper bound on nodes that are queried at once.
pub(crate) const CONCURRENT_NODES_MAX: usize = 32;

/// Timeout for the response of another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);

/// Upper bound on the bytes of another node's response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Returns the nodes to query, sorted by host name, each with a flag that is true for this node. With `local_only`,
/// returns only this node.
pub(crate) async fn target_nodes(
    api: &Api,
    local_only: bool,
) -> Result<Vec<(NodeView, bool)>, ApiError> {
    let query = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(query).await?;

    let mut nodes = snapshot.nodes;
    nodes.retain(|node| !local_only || node.id == snapshot.me);
    nodes.sort_by(|a, b| hostname(a).cmp(&hostname(b)).then(a.id.cmp(&b.id)));

    let targets = nodes.into_iter().map(|node| {
        let is_me = node.id == snapshot.me;
        (node, is_me)
    });
    Ok(targets.collect())
}

pub(crate) fn hostname(node: &NodeView) -> String {
    node.status
        .as_ref()
        .map(|status| status.hostname.clone())
        .unwrap_or_default()
}

/// Sends a query to another node, which responds with a list whose only entry is its own. Returns that entry.
pub(crate) async fn query_node<T: DeserializeOwned>(
    api: &Api,
    node: &NodeView,
    path: &str,
) -> Result<T, ApiError> {
    if node.state != NodeState::Ready {
        return Err(ApiError::unavailable("the node is down"));
    }

    let entries = timeout(RESPONSE_TIMEOUT, fetch_list(api, node.id, path))
        .await
        .unwrap_or_else(|_| Err(ApiError::unavailable("timed out waiting for a response")))?;
    let own = entries.into_iter().next();
    own.ok_or_else(|| ApiError::internal("the node's response is empty"))
}

/// Sends a query to another node, which responds with a list. The caller limits the time.
pub(crate) async fn fetch_list<T: DeserializeOwned>(
    api: &Api,
    node: NodeId,
    path: &str,
) -> Result<Vec<T>, ApiError> {
    let request = Request::builder()
        .uri(path)
        .header(header::HOST, "node")
        .body(Body::empty())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let response = api.backend.forward(node, request).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(ApiError::new(status, read_error_message(response).await));
    }

    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| ApiError::unavailable(error.to_string()))?
        .to_bytes();
    serde_json::from_slice(&body).map_err(|error| ApiError::internal(error.to_string()))
}

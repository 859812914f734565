//! `GET /shoal/routes/log`: the requests that the ingress nodes have served for a host name since the last call.

use std::time::Duration;

use axum::extract::{Query, State};
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_protocol::http::{NodeRequests, labels};
use tokio::time::timeout;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::snapshot::NodeView;
use crate::{Api, ApiError};

/// Timeout for a node to return its requests. The others' wait meanwhile, in buffers of a limited size.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Deserialize)]
pub(super) struct LogQuery {
    host: String,
    /// The cursors of the last response, each as `NODE_ID:CURSOR`, separated by commas.
    #[serde(default)]
    after: String,
}

/// Responds for all nodes, or for this node alone if the request is from another node.
pub(super) async fn read(
    State(api): State<Api>,
    Query(query): Query<LogQuery>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeRequests>>, ApiError> {
    let (host, _) =
        labels::parse_name(&query.host).map_err(|error| ApiError::invalid(error.to_string()))?;

    let (api, host, cursors) = (&api, &host, &query.after);
    let nodes = target_nodes(api, peer.is_some()).await?;
    let entries = stream::iter(nodes).map(|(node, is_me)| async move {
        let after = cursor_of(&node, cursors);
        let response = timeout(NODE_TIMEOUT, query_requests(api, &node, is_me, host, after))
            .await
            .unwrap_or_else(|_| Err(ApiError::unavailable("timed out waiting for a response")));

        let requests = response.unwrap_or_else(|error| NodeRequests {
            cursor: after,
            error: error.message,
            ..NodeRequests::default()
        });
        NodeRequests {
            id: node.id.to_string(),
            hostname: hostname(&node),
            ..requests
        }
    });
    Ok(Json(entries.buffered(CONCURRENT_NODES_MAX).collect().await))
}

fn cursor_of(node: &NodeView, cursors: &str) -> Option<u64> {
    let prefix = format!("{}:", node.id);
    let mut entries = cursors.split(',');
    entries.find_map(|entry| entry.strip_prefix(&prefix)?.parse().ok())
}

async fn query_requests(
    api: &Api,
    node: &NodeView,
    is_me: bool,
    host: &str,
    after: Option<u64>,
) -> Result<NodeRequests, ApiError> {
    if is_me {
        return api.backend.route_requests(host, after).await;
    }

    let after = after.map(|cursor| format!("{}:{cursor}", node.id));
    let path = format!(
        "/shoal/routes/log?host={host}&after={}",
        after.unwrap_or_default()
    );
    query_node(api, node, &path).await
}

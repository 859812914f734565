//! `GET /shoal/links`: the links of each node, with their paths, round-trip times and packet loss.

use axum::extract::State;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use shoal_protocol::docker_api::NodeLinks;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::snapshot::NodeView;
use crate::{Api, ApiError};

/// Responds for all nodes, or for this node alone if the request is from another node.
pub(super) async fn list(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeLinks>>, ApiError> {
    let nodes = target_nodes(&api, peer.is_some()).await?;
    let entries = stream::iter(nodes).map(|(node, is_me)| links_of(&api, node, is_me));
    Ok(Json(entries.buffered(CONCURRENT_NODES_MAX).collect().await))
}

/// Returns the links of one node, or the reason why they are unknown.
async fn links_of(api: &Api, node: NodeView, is_me: bool) -> NodeLinks {
    let response = if is_me {
        api.backend.links().await.map(|links| NodeLinks {
            links,
            ..NodeLinks::default()
        })
    } else {
        query_node(api, &node, "/shoal/links").await
    };

    let mut entry = NodeLinks {
        id: node.id,
        hostname: hostname(&node),
        ..NodeLinks::default()
    };
    match response {
        Ok(NodeLinks { links, error, .. }) => {
            entry.links = links;
            entry.error = error;
        }
        Err(error) => entry.error = error.message,
    }
    entry
}

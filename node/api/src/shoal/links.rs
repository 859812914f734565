//! `GET /shoal/links`: the links of each node, with their paths, round trips and losses.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use shoal_protocol::docker_api::NodeLinks;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::{Api, ApiError};

/// Answers for all nodes, or for this node alone if another node asks.
pub(super) async fn list(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeLinks>>, ApiError> {
    let nodes = target_nodes(&api, peer.is_some()).await?;
    let found = stream::iter(nodes).map(async |(node, is_me)| {
        let entry = NodeLinks {
            id: node.id,
            hostname: hostname(&node),
            ..NodeLinks::default()
        };
        let found = if is_me {
            api.backend.links().await.map(|links| NodeLinks {
                links,
                ..NodeLinks::default()
            })
        } else {
            query_node(&api, &node, "/shoal/links").await
        };
        match found {
            Ok(NodeLinks { links, error, .. }) => NodeLinks {
                links,
                error,
                ..entry
            },
            Err(error) if error.status == StatusCode::NOT_FOUND => NodeLinks {
                error: "its version does not report links; upgrade it".to_owned(),
                ..entry
            },
            Err(error) => NodeLinks {
                error: error.message,
                ..entry
            },
        }
    });
    Ok(Json(found.buffered(CONCURRENT_NODES_MAX).collect().await))
}

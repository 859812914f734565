//! `GET /shoal/disks`: the free space of each node's disk. It changes too often for the replicated state.

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use shoal_protocol::docker_api::NodeDisk;
use tokio::time::{Instant, timeout_at};

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::{Api, ApiError};

/// Timeout for all nodes together. It is short, as `shoal status` is needed most while some are unresponsive.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Responds for all nodes, or for this node alone if the request is from another node.
///
/// Only neighbours are queried. Otherwise each status request would link a worker of a large cluster to all others.
pub(super) async fn list(
    State(api): State<Api>,
    peer: Option<Extension<FromPeer>>,
) -> Result<Json<Vec<NodeDisk>>, ApiError> {
    let nodes = target_nodes(&api, peer.is_some()).await?;
    let neighbours = api.backend.neighbours().await?;

    let deadline = Instant::now() + TIMEOUT;
    let disks = stream::iter(nodes).map(async |(node, is_me)| {
        let disk = if is_me {
            api.backend.disk_space()
        } else if !neighbours.contains(&node.id) {
            None
        } else {
            match timeout_at(deadline, query_node(&api, &node, "/shoal/disks")).await {
                Ok(Ok(NodeDisk { disk, .. })) => disk,
                Ok(Err(_)) | Err(_) => None,
            }
        };
        NodeDisk {
            id: node.id.to_string(),
            hostname: hostname(&node),
            disk,
        }
    });

    let mut disks: Vec<NodeDisk> = disks.buffer_unordered(CONCURRENT_NODES_MAX).collect().await;
    disks.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    Ok(Json(disks))
}

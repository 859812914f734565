//! `GET /shoal/status/if-lost`: forecasts the effects of losing a node. This module collects what only the nodes
//! themselves know, and leaves the rest to [`shoal_control::scheduling::forecast`].

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Query, State};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_control::scheduling::forecast::{Inventory, bind_sources};
use shoal_control::storage::images::digest_of;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::NodeLoss;
use tokio::sync::Semaphore;

use super::host_paths;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node, target_nodes};
use crate::snapshot::{NodeState, NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// Limits the forecasts that are computed at once, as each has a copy of the replicated state. Further ones wait.
static FORECASTS: Semaphore = Semaphore::const_new(2);

#[derive(Debug, Deserialize)]
pub(super) struct LossQuery {
    node: Option<String>,
}

/// Responds for the given node, or for each one that is ready.
pub(super) async fn if_lost(
    State(api): State<Api>,
    Query(query): Query<LossQuery>,
) -> Result<Json<Vec<NodeLoss>>, ApiError> {
    let mut ready = target_nodes(&api, false).await?;
    ready.retain(|(node, _)| node.state == NodeState::Ready);
    let lost: Vec<NodeId> = match &query.node {
        Some(name) => vec![api.node(name).await?.1.id],
        None => ready.iter().map(|(node, _)| node.id).collect(),
    };

    let responses = stream::iter(ready)
        .map(|(node, is_me)| inventory_of(&api, node, is_me))
        .buffer_unordered(CONCURRENT_NODES_MAX);
    let inventories = responses.filter_map(std::future::ready).collect().await;

    let permit = FORECASTS.acquire().await;
    let mut scene = api.backend.scene().await?;
    scene.inventories = inventories;
    let forecast = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        lost.into_iter().map(|node| scene.if_lost(node)).collect()
    });
    forecast
        .await
        .map(Json)
        .map_err(|error| ApiError::internal(error.to_string()))
}

/// Returns the inventory of one node; `None` if the node fails to report it.
async fn inventory_of(api: &Api, node: NodeView, is_me: bool) -> Option<(NodeId, Inventory)> {
    let inventory = if is_me {
        take_inventory(api).await
    } else {
        query_node(api, &node, "/shoal/inventory").await
    };

    match inventory {
        Ok(inventory) => Some((node.id, inventory)),
        Err(error) => {
            tracing::info!(node = %node.id, ?error, "a node sent no inventory; assuming it lacks nothing");
            None
        }
    }
}

/// `GET /shoal/inventory`: returns this node's images, and the sources of the services' bind mounts that it lacks. The
/// response is a list with one entry, as [`query_node`] expects.
pub(super) async fn inventory(State(api): State<Api>) -> Result<Json<[Inventory; 1]>, ApiError> {
    Ok(Json([take_inventory(&api).await?]))
}

async fn take_inventory(api: &Api) -> Result<Inventory, ApiError> {
    let mut images = BTreeSet::new();
    for image in api.backend.images().await? {
        images.extend(image.digests.iter().map(|name| digest_of(name).to_owned()));
        images.extend(image.tags);
        images.insert(image.id);
    }

    let selection = SnapshotQuery {
        services: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;
    let containers = snapshot
        .services
        .iter()
        .map(|service| &service.spec.task_template.container_spec);
    let sources: BTreeSet<String> = containers.flat_map(bind_sources).cloned().collect();

    let found = host_paths::look_up(sources.into_iter().collect()).await?;
    let missing = found
        .paths
        .into_iter()
        .filter(|(_, status)| status.missing_components > 0);

    Ok(Inventory {
        images,
        missing_paths: missing.map(|(path, _)| path).collect(),
    })
}

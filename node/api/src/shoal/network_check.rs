//! `GET /shoal/networks/check`: tests which tasks each node reaches through the cluster's networks.

use axum::extract::{Query, Request, State};
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_protocol::docker_api::{NodeReachability, TaskReachability};
use shoal_semaphore::Limits;

use crate::server::caller::{Caller, FromPeer};
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
use crate::snapshot::NodeView;
use crate::{Api, ApiError};

/// Limits on concurrent checks on this node. Further checks wait.
pub(crate) const CHECK_LIMITS: Limits = Limits {
    total: 3,
    per_source: 1,
    local_reserve: 1,
};

#[derive(Debug, Deserialize)]
pub(crate) struct CheckQuery {
    service: Option<String>,
}

/// Responds for all nodes, or for this node alone if the request is from another node.
pub(crate) async fn check(
    State(api): State<Api>,
    Query(CheckQuery { service }): Query<CheckQuery>,
    peer: Option<Extension<FromPeer>>,
    request: Request,
) -> Result<Json<Vec<NodeReachability>>, ApiError> {
    let service = service.filter(|service| !service.is_empty());
    let service = match service {
        Some(name) if peer.is_none() => {
            let (_, service) = api.service(&name, false).await?;
            Some(service.spec.name)
        }
        service => service,
    };

    // Service names consist of letters, digits, dots and dashes, so they need no escaping.
    let query = match &service {
        Some(service) => format!("?service={service}"),
        None => String::new(),
    };
    let path = format!("{}{query}", request.uri().path());
    let quota_key = Caller::from_extensions(request.extensions()).quota_key();
    let nodes = target_nodes(&api, peer.is_some()).await?;

    let entries = stream::iter(nodes).map(async |(node, is_me)| {
        let response = if is_me {
            let _permit = api.network_check_permits.acquire(quota_key).await;
            api.backend.check_networks(service.clone()).await
        } else {
            check_on_peer(&api, &node, &path).await
        };

        let mut entry = NodeReachability {
            id: node.id.to_string(),
            hostname: hostname(&node),
            ..NodeReachability::default()
        };
        match response {
            Ok(tasks) => entry.tasks = tasks,
            Err(error) => entry.error = error.message,
        }
        entry
    });
    Ok(Json(entries.buffered(CONCURRENT_NODES_MAX).collect().await))
}

async fn check_on_peer(
    api: &Api,
    node: &NodeView,
    path: &str,
) -> Result<Vec<TaskReachability>, ApiError> {
    let response: NodeReachability = query_node(api, node, path).await?;
    if !response.error.is_empty() {
        return Err(ApiError::unavailable(response.error));
    }
    Ok(response.tasks)
}

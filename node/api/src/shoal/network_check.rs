//! `GET /shoal/networks/check`: tests which tasks each node reaches through the cluster's networks.

use axum::extract::{Query, Request, State};
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_control::quota::Limits;
use shoal_protocol::docker_api::NodeReachability;

use crate::server::caller::{Caller, FromPeer};
use crate::server::fan_out::{CONCURRENT_NODES_MAX, hostname, query_node, target_nodes};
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

/// Answers for all nodes, or for this node alone if another node asks.
pub(crate) async fn check(
    State(api): State<Api>,
    Query(CheckQuery { service }): Query<CheckQuery>,
    peer: Option<Extension<FromPeer>>,
    request: Request,
) -> Result<Json<Vec<NodeReachability>>, ApiError> {
    let service = service.filter(|service| !service.is_empty());
    let service = match service {
        Some(service) if peer.is_none() => {
            Some(api.service(&service, false).await?.1.spec.name.clone())
        }
        service => service,
    };
    // Service names consist of letters, digits, dots and dashes, so they need no escaping.
    let query = service
        .as_ref()
        .map_or_else(String::new, |service| format!("?service={service}"));
    let path = format!("{}{query}", request.uri().path());
    let quota_key = Caller::from_extensions(request.extensions()).quota_key();
    let nodes = target_nodes(&api, peer.is_some()).await?;
    let found = stream::iter(nodes).map(async |(node, is_me)| {
        let reach = NodeReachability {
            id: node.id.to_string(),
            hostname: hostname(&node),
            ..NodeReachability::default()
        };
        let found = if is_me {
            let _permit = api.network_check_permits.acquire(quota_key).await;
            api.backend.check_networks(service.clone()).await
        } else {
            query_node::<NodeReachability>(&api, &node, &path)
                .await
                .and_then(|found| match &*found.error {
                    "" => Ok(found.tasks),
                    error => Err(ApiError::unavailable(error)),
                })
        };
        match found {
            Ok(tasks) => NodeReachability { tasks, ..reach },
            Err(error) => NodeReachability {
                error: error.message,
                ..reach
            },
        }
    });
    Ok(Json(found.buffered(CONCURRENT_NODES_MAX).collect().await))
}

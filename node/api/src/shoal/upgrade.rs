//! `/shoal/upgrade`: lists the versions of the nodes, and finishes a rolling upgrade.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_protocol::Level;
use shoal_protocol::docker_api::{NodeVersion, Upgrade};
use shoal_protocol::write::Write;

use crate::snapshot::status::is_behind;
use crate::snapshot::{NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// `GET /shoal/upgrade`.
pub(super) async fn show(State(api): State<Api>) -> Result<Json<Upgrade>, ApiError> {
    let snapshot = api
        .backend
        .snapshot(SnapshotQuery {
            nodes: Selector::All,
            ..SnapshotQuery::default()
        })
        .await?;
    let version = |node: &NodeView| NodeVersion {
        id: node.id.to_string(),
        hostname: node.hostname().to_owned(),
        version: node
            .status
            .as_ref()
            .map_or_else(String::new, |status| status.version.clone()),
        is_behind: is_behind(node.status.as_ref()),
    };
    Ok(Json(Upgrade {
        level: snapshot.level.to_string(),
        next: if snapshot.level < Level::CURRENT {
            Level::CURRENT.to_string()
        } else {
            String::new()
        },
        nodes: snapshot.nodes.iter().map(version).collect(),
    }))
}

/// `POST /shoal/upgrade`: finishes the upgrade to the version of this node.
pub(super) async fn finish(State(api): State<Api>) -> Result<StatusCode, ApiError> {
    api.backend
        .write(Write::RaiseLevel { to: Level::CURRENT })
        .await?;
    Ok(StatusCode::OK)
}

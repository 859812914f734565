//! `/shoal/upgrade`: lists the versions of the nodes, and finishes a rolling upgrade.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_protocol::Level;
use shoal_protocol::docker_api::{NodeVersion, Upgrade};
use shoal_protocol::write::Write;

use crate::render::string_or_empty;
use crate::snapshot::status::is_behind;
use crate::snapshot::{NodeView, Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// `GET /shoal/upgrade`.
pub(super) async fn show(State(api): State<Api>) -> Result<Json<Upgrade>, ApiError> {
    let selection = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;

    let next = if snapshot.level < Level::CURRENT {
        Level::CURRENT.to_string()
    } else {
        String::new()
    };
    Ok(Json(Upgrade {
        level: snapshot.level.to_string(),
        next,
        nodes: snapshot.nodes.iter().map(node_version).collect(),
    }))
}

fn node_version(node: &NodeView) -> NodeVersion {
    let status = node.status.as_ref();
    NodeVersion {
        id: node.id.to_string(),
        hostname: node.hostname().to_owned(),
        version: string_or_empty(status.map(|status| &status.version)),
        is_behind: is_behind(status),
    }
}

/// `POST /shoal/upgrade`: finishes the upgrade to the version of this node.
pub(super) async fn finish(State(api): State<Api>) -> Result<StatusCode, ApiError> {
    api.backend
        .write(Write::RaiseLevel { to: Level::CURRENT })
        .await?;
    Ok(StatusCode::OK)
}

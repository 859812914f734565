//! Shows and replaces the secret by which peers join.

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use shoal_protocol::Level;
use shoal_protocol::credentials::token::Role;

use crate::snapshot::SnapshotQuery;
use crate::{Api, ApiError, ClusterUpdate};

/// `GET /shoal/cluster-secret`: returns the secret, or an empty string if the cluster has none.
pub(super) async fn show(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let secret = api.backend.cluster_secret().await?;
    let secret = secret.as_ref().map_or("", |secret| secret.as_str());
    Ok(Json(json!({"Secret": secret})))
}

/// `POST /shoal/cluster-secret`: rotates the secret. The old one could be exchanged for the managers' join token, so
/// that token is rotated too.
pub(super) async fn rotate(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    let (Role::Manager, Some(cluster)) = (snapshot.role, snapshot.cluster) else {
        return Err(ApiError::not_manager());
    };
    snapshot.level.require(Level::PEERS, "a cluster secret")?;

    let change = ClusterUpdate {
        tokens: vec![Role::Manager],
        cluster_secret: true,
        ..ClusterUpdate::default()
    };
    api.backend.rotate(change, cluster.index).await?;
    show(State(api)).await
}

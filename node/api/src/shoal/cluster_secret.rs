//! Shows and replaces the secret by which peers join.

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use shoal_protocol::Level;
use shoal_protocol::token::Role;

use crate::snapshot::SnapshotQuery;
use crate::{Api, ApiError, ClusterUpdate};

/// `GET /shoal/cluster-secret`. It is empty if the cluster has none.
pub(super) async fn show(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let secret = api.backend.cluster_secret().await?;
    Ok(Json(
        json!({"Secret": secret.as_ref().map_or("", |secret| secret.as_str())}),
    ))
}

/// `POST /shoal/cluster-secret`: gives the cluster a new one. The former one could be traded for the managers' join
/// token, so that is replaced too.
pub(super) async fn rotate(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    let Some(cluster) = snapshot.cluster.filter(|_| snapshot.role == Role::Manager) else {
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

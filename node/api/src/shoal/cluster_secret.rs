//! Shows and replaces the secret by which peers join.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use shoal_protocol::credentials::token::Role;
use tokio::time::{Instant, sleep};

use crate::snapshot::SnapshotQuery;
use crate::{Api, ApiError, ClusterUpdate};

/// Time after which a forced removal stops trying to replace the secret, and fails.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// `GET /shoal/cluster-secret`: returns the secret, or an empty string if the cluster has none.
pub(super) async fn show(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let secret = api.backend.cluster_secret().await?;
    let secret = secret.as_ref().map_or("", |secret| secret.as_str());
    Ok(Json(json!({"Secret": secret})))
}

/// `POST /shoal/cluster-secret`: replaces the secret, or creates the first one.
pub(super) async fn rotate(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    replace(&api).await?;
    show(State(api)).await
}

/// Replaces the secret after a forced removal, if the cluster has one. The removal of a manager also replaces the
/// cluster's keys, with which this write competes, so it is retried.
pub(crate) async fn replace_if_set(api: &Api) -> Result<(), ApiError> {
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    loop {
        let replaced = match api.backend.cluster_secret().await {
            Ok(Some(_)) => replace(api).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if replaced.is_ok() || Instant::now() >= deadline {
            return replaced;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Replaces the secret. The old one could be exchanged for the managers' join token, so that token is replaced too.
async fn replace(api: &Api) -> Result<(), ApiError> {
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    let (Role::Manager, Some(cluster)) = (snapshot.role, snapshot.cluster) else {
        return Err(ApiError::not_manager());
    };

    let change = ClusterUpdate {
        tokens: vec![Role::Manager],
        cluster_secret: true,
        ..ClusterUpdate::default()
    };
    api.backend.rotate(change, cluster.index).await?;
    Ok(())
}

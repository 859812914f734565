//! The calls that recover a cluster after the loss of managers: `/shoal/recover`, `/shoal/backup` and `/shoal/restore`.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::IntoResponse;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_identity::{Backup, BackupError};
use zeroize::Zeroizing;

use crate::server::query;
use crate::snapshot::SnapshotQuery;
use crate::swarm::cluster;
use crate::{Api, ApiError};

/// `POST /shoal/recover`: recovers the cluster from this manager's state alone.
pub(super) async fn recover(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let unsure = api.backend.recover().await?;
    let node = api.backend.snapshot(SnapshotQuery::default()).await?.me;
    Ok(Json(json!({"Node": node, "Unsure": unsure})))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct BackupRequest {
    passphrase: String,
}

/// `POST /shoal/backup`: returns a backup, encrypted with the passphrase in the body.
pub(super) async fn backup(
    State(api): State<Api>,
    body: String,
) -> Result<impl IntoResponse, ApiError> {
    let body = Zeroizing::new(body);
    // The parser's message could quote the passphrase, so it is left out.
    let request: BackupRequest =
        serde_json::from_str(&body).map_err(|_| ApiError::invalid("invalid JSON"))?;
    let passphrase = Zeroizing::new(request.passphrase);

    let backup = api.backend.backup().await?;
    let sealed = run_blocking(move || backup.seal(passphrase.as_bytes())).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], sealed))
}

#[derive(Debug, Deserialize)]
pub(super) struct RestoreQuery {
    availability: Option<String>,
    force: Option<String>,
}

/// `POST /shoal/restore`: restores a cluster from a backup. The body is the passphrase, a line feed and the backup.
/// Returns the time at which the backup was made.
pub(super) async fn restore(
    State(api): State<Api>,
    Query(query): Query<RestoreQuery>,
    body: Bytes,
) -> Result<Json<String>, ApiError> {
    let availability = cluster::availability(query.availability.as_deref().unwrap_or_default())?;
    let Some(end) = body.iter().position(|byte| *byte == b'\n') else {
        return Err(ApiError::invalid(
            "expected a passphrase, a line feed and a backup",
        ));
    };
    let backup = run_blocking(move || Backup::open(&body[end + 1..], &body[..end])).await?;

    let created = backup.created;
    let force = query::is_true(query.force.as_deref());
    api.backend.restore(backup, availability, force).await?;
    Ok(Json(created.to_string()))
}

/// Runs CPU-intensive work on a blocking thread, so that it does not delay other requests.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error @ BackupError::Failed)) => Err(ApiError::internal(error.to_string())),
        Ok(Err(error)) => Err(ApiError::invalid(error.to_string())),
        Err(error) => Err(ApiError::internal(error.to_string())),
    }
}

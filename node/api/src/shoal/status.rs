//! `GET /shoal/status`: the health of the cluster and of its services.

use axum::Json;
use axum::extract::State;
use shoal_protocol::value::UpdateState;

use crate::snapshot::{LeaseReport, Pick, ServiceView, Want};
use crate::{Api, ApiError, StatusReport};

/// `GET /shoal/status`.
pub(super) async fn status(State(api): State<Api>) -> Result<Json<StatusReport>, ApiError> {
    let mut report = api.backend.status().await?;
    // Version 0.1 began with another name for the catalog lease, which programs may look for.
    let catalog = report.leases.iter().find(|lease| lease.lease == "catalog").cloned();
    report.leases.extend(catalog.map(|lease| LeaseReport { lease: "registry".to_owned(), ..lease }));
    let want = Want { lacking: Some(api.backend.now()), services: Pick::All, ..Want::default() };
    let snapshot = api.backend.snapshot(want).await?;
    report.notes.extend(snapshot.services.iter().filter_map(paused).chain(snapshot.notes));
    report.services = snapshot.lacking;
    Ok(Json(report))
}

/// Returns a note if the update of a service is paused. Its old tasks go on, so it lacks none.
fn paused(service: &ServiceView) -> Option<String> {
    let status = service.object.progress_of_update(service.progress.as_ref())?;
    let is_paused = matches!(status.state, UpdateState::Paused | UpdateState::RollbackPaused);
    is_paused.then(|| format!("service {}: {}", service.spec.name, status.message))
}

//! `GET /shoal/status`: the health of the cluster and of its services.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_control::status::findings::{LOCAL, Problem};
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::UpdateState;

use crate::snapshot::{Selector, ServiceView, SnapshotQuery};
use crate::{Api, ApiError};

/// `GET /shoal/status`.
pub(super) async fn status(State(api): State<Api>) -> Result<Json<StatusReport>, ApiError> {
    let mut report = api.backend.status().await?;

    let selection = SnapshotQuery {
        under_replicated_at: Some(api.backend.now()),
        services: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;
    let paused_updates = snapshot.services.iter().filter_map(paused_update_note);
    report.notes.extend(paused_updates);
    report.notes.extend(snapshot.notes);
    report.services = snapshot.under_replicated;
    Ok(Json(report))
}

/// `GET /shoal/problems`: the problems that only this node knows of, for the manager that sends alerts.
pub(super) async fn local_problems(State(api): State<Api>) -> Result<Json<Vec<Problem>>, ApiError> {
    let mut problems = api.backend.status().await?.problems;
    problems.retain(|problem| problem.key.starts_with(LOCAL));
    Ok(Json(problems))
}

/// `POST /shoal/alerts/test`: responds once the webhook has accepted a test message.
pub(super) async fn test_alert(State(api): State<Api>) -> Result<StatusCode, ApiError> {
    api.require_manager().await?;
    api.backend.send_test_alert().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns a note if the update of a service is paused. Its old tasks keep running, so it is not under-replicated.
fn paused_update_note(service: &ServiceView) -> Option<String> {
    let status = service
        .object
        .progress_of_update(service.progress.as_ref())?;
    let is_paused = matches!(
        status.state,
        UpdateState::Paused | UpdateState::RollbackPaused
    );
    is_paused.then(|| format!("service {}: {}", service.spec.name, status.message))
}

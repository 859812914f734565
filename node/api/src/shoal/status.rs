//! `GET /shoal/status`: the health of the cluster and of its services.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_control::status::alerts::of_other_node;
use shoal_control::status::findings::{LOCAL, Problem};
use shoal_control::status::problems;
use shoal_protocol::NodeId;
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::UpdateState;
use tokio::time::{Instant, timeout_at};

use crate::server::fan_out::{CONCURRENT_NODES_MAX, fetch_list};
use crate::server::query::is_true;
use crate::snapshot::{NodeState, Selector, ServiceView, SnapshotQuery};
use crate::{Api, ApiError, Backend};

/// Timeout for all other nodes together. It is short, as the status is needed most while some are unresponsive.
const NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// The parameters of `GET /shoal/status`.
#[derive(Debug, Deserialize)]
pub(super) struct StatusQuery {
    /// True to ask the other nodes for the problems that only they know of.
    all: Option<String>,
}

/// `GET /shoal/status`.
pub(super) async fn status(
    State(api): State<Api>,
    Query(query): Query<StatusQuery>,
) -> Result<Json<StatusReport>, ApiError> {
    Ok(Json(report(&api, is_true(query.all.as_deref())).await?))
}

/// Returns the status with its problems by cause.
pub(super) async fn report(api: &Api, asks_nodes: bool) -> Result<StatusReport, ApiError> {
    let mut report = ungrouped_status(&*api.backend).await?;
    if asks_nodes {
        let of_others = problems_of_neighbours(api, &report).await?;
        report.problems.extend(of_others);
    }

    report.problems = problems::by_cause(report.problems);
    Ok(report)
}

/// Returns the status with all problems that this node knows of, before they are grouped by their causes.
pub async fn ungrouped_status(backend: &dyn Backend) -> Result<StatusReport, ApiError> {
    let mut report = backend.status().await?;
    let selection = SnapshotQuery {
        under_replicated_at: Some(backend.now()),
        services: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = backend.snapshot(selection).await?;

    let paused_updates = snapshot.services.iter().filter_map(paused_update_note);
    report.notes.extend(paused_updates);
    report.notes.extend(snapshot.notes);

    // Of the problems of one service, the first one is the headline.
    report.services = snapshot.under_replicated;
    report
        .problems
        .splice(0..0, report.services.iter().map(problems::of_service));
    report.problems.extend(snapshot.crash_loops);
    Ok(report)
}

/// Asks only neighbours. Otherwise each request would link a worker of a large cluster to all others.
async fn problems_of_neighbours(
    api: &Api,
    report: &StatusReport,
) -> Result<Vec<Problem>, ApiError> {
    let neighbours = api.backend.neighbours().await?;
    let ready = report
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Ready.name() && node.id != report.node);
    let mut nodes = Vec::from_iter(
        ready.filter_map(|node| Some((node.id.parse::<NodeId>().ok()?, node.hostname.clone()))),
    );
    nodes.retain(|(id, _)| neighbours.contains(id));

    let deadline = Instant::now() + NODES_TIMEOUT;
    let found = stream::iter(nodes).map(async |(id, hostname)| {
        match timeout_at(deadline, fetch_list(api, id, "/shoal/problems")).await {
            Ok(Ok(problems)) => of_other_node(id, &hostname, &problems),
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    });
    Ok(found.buffered(CONCURRENT_NODES_MAX).concat().await)
}

/// `GET /shoal/problems`: the problems that only this node knows of, for the status and the alerts of other nodes.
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

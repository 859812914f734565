//! Promotes a copy whose primary still responds: stops the writers, and runs a last replication cycle first.

use std::time::Duration;

use axum::extract::{Query, State};
use serde::Deserialize;
use shoal_control::storage::volumes::promotion::Request;
use shoal_protocol::docker_api::Promotion;
use shoal_protocol::write::Write;
use shoal_protocol::write::handover::{HOLD_EXPIRY, HoldStep};
use shoal_protocol::{ServiceId, TaskState};
use tokio::time::{sleep, timeout};

use crate::snapshot::{TaskSelector, TaskView};
use crate::{Api, ApiError, SnapshotQuery};

/// Timeouts for the writers to stop, and for the cycle. Together they fit into that of the request.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const CYCLE_TIMEOUT: Duration = Duration::from_secs(25);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Deserialize)]
pub(super) struct FlushQuery {
    to: String,
}

/// `POST /shoal/volumes/{name}/flush?to=NODE`: responds once that standby has everything that this node has written.
pub(super) async fn flush(
    State(api): State<Api>,
    Query(query): Query<FlushQuery>,
) -> Result<(), ApiError> {
    let (_, standby) = api.node(&query.to).await?;
    Ok(api.backend.standby().await?.flush_to(standby.id).await?)
}

impl Api {
    /// Makes a planned promotion, even if the last cycle fails. Returns a warning in that case.
    pub(super) async fn switch_over(
        &self,
        wanted: Request,
        promotion: &Promotion,
    ) -> Result<Option<String>, ApiError> {
        let token = rand::random();
        let mut services = Vec::new();
        for name in &promotion.services {
            services.push(self.service(name, false).await?.1.id);
        }
        self.hold(&services, token, HoldStep::Stop).await?;

        let promote = async {
            let cycle = self.run_last_cycle(promotion).await;
            tracing::info!(volumes = ?promotion.volumes, ?cycle, "promoting after a last replication cycle");
            self.write_promotion(wanted).await?;
            Ok(cycle
                .err()
                .map(|error| format!("the copy may lack the latest writes: {error}")))
        };
        let result = tokio::select! {
            result = promote => result,
            never = self.keep_holding(&services, token) => match never {},
        };

        // If this fails, the hold expires.
        let _ = self.hold(&services, token, HoldStep::End).await;
        result
    }

    async fn hold(
        &self,
        services: &[ServiceId],
        token: u64,
        step: HoldStep,
    ) -> Result<(), ApiError> {
        let services = services.to_vec();
        self.backend
            .write(Write::Hold {
                services,
                token,
                step,
            })
            .await?;
        Ok(())
    }

    async fn keep_holding(&self, services: &[ServiceId], token: u64) -> ! {
        loop {
            sleep(HOLD_EXPIRY / 5).await;
            // The next renewal may succeed in time.
            let _ = self.hold(services, token, HoldStep::Renew).await;
        }
    }

    /// Runs the cycle even if the writers do not stop, as it still narrows the loss.
    async fn run_last_cycle(&self, promotion: &Promotion) -> Result<(), ApiError> {
        let stopped = timeout(STOP_TIMEOUT, self.wait_for_writers(promotion)).await;

        let (snapshot, primary) = self.node(&promotion.last_cycle_from).await?;
        let to = promotion.to_id.clone();
        let cycle = async {
            if primary.id == snapshot.me {
                return flush(State(self.clone()), Query(FlushQuery { to })).await;
            }
            let path = format!("/shoal/volumes/{}/flush?to={to}", promotion.volumes[0]);
            self.post_to_peer(primary.id, path, "").await.map(drop)
        };

        let sent = timeout(CYCLE_TIMEOUT, cycle).await;
        sent.map_err(|_| ApiError::unavailable("the last replication cycle has timed out"))??;
        stopped.map_err(|_| ApiError::unavailable("its writers did not stop in time"))?
    }

    async fn wait_for_writers(&self, promotion: &Promotion) -> Result<(), ApiError> {
        for service in &promotion.services {
            let tasks = TaskSelector::Filtered {
                services: vec![service.clone()],
                nodes: vec![promotion.last_cycle_from.clone()],
            };
            let query = SnapshotQuery {
                tasks,
                ..SnapshotQuery::default()
            };
            while self
                .backend
                .snapshot(query.clone())
                .await?
                .tasks
                .iter()
                .any(may_write)
            {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

fn may_write(view: &TaskView) -> bool {
    view.task.desired <= TaskState::Running
        || view
            .report
            .as_ref()
            .is_some_and(|report| !report.state.is_terminal())
}

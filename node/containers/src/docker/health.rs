//! Health checks, which the engine runs and evaluates. Source: Docker Engine API v1.41, `ContainerState.Health`.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bollard::models::{ContainerInspectResponse, HealthStatusEnum};
use bollard::query_parameters::{EventsOptions, EventsOptionsBuilder};
use futures::StreamExt;
use shoal_control::task::ContainerPlan;
use shoal_control::task::health::HealthStatus;
use shoal_protocol::TaskId;

use super::DockerDriver;
use crate::driver::{DriverError, HealthReport};

/// Interval at which the status is polled if no event arrives. Events can be missed if the clock of the engine's host
/// differs from this one.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// How many seconds of past events are requested, so that none is lost between reading the status and subscribing.
const OVERLAP_SECS: u64 = 2;

/// The first API version with an interval for the start period. Source: Docker Engine API, version history.
const START_INTERVAL_SINCE: (usize, usize) = (1, 44);

impl DockerDriver {
    /// Waits until the engine's status for a container differs from `known`, and returns the new one.
    pub(super) async fn next_health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError> {
        let id = self.container(task).await?;

        loop {
            let options = health_event_options(&id);
            let mut events = Box::pin(self.long_timeout.events(Some(options)));

            loop {
                let Some(report) = report(&self.inspect(task, &id).await?) else {
                    return Ok(None);
                };
                if Some(report.status) != known {
                    return Ok(Some(report));
                }

                match tokio::time::timeout(POLL_INTERVAL, events.next()).await {
                    Ok(Some(Ok(_))) | Err(_) => {}
                    Ok(Some(Err(error))) => {
                        return Err(self.task_error(task, "failed to watch health events", error));
                    }
                    Ok(None) => break, // the engine closed the stream, so subscribe again
                }
            }
        }
    }

    /// Refuses settings that this engine would ignore.
    pub(super) fn check_health_plan(&self, plan: &ContainerPlan) -> Result<(), DriverError> {
        let version = self.docker.client_version();
        let is_old = (version.major_version, version.minor_version) < START_INTERVAL_SINCE;
        let healthcheck = plan.spec.healthcheck.as_ref();
        let has_start_interval = healthcheck.is_some_and(|check| check.start_interval > 0);

        if is_old && has_start_interval {
            let (major, minor) = START_INTERVAL_SINCE;
            return Err(DriverError::Refused(format!(
                "can't set healthcheck.start_interval: it needs Docker Engine 25 (API {major}.{minor}), but this node \
                 has {} (API {version})",
                self.engine
            )));
        }
        Ok(())
    }
}

/// Returns the options that subscribe to a container's health events, starting [`OVERLAP_SECS`] in the past.
fn health_event_options(id: &str) -> EventsOptions {
    let filters = HashMap::from([("container", vec![id]), ("event", vec!["health_status"])]);
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let since = now.as_secs().saturating_sub(OVERLAP_SECS).to_string();

    EventsOptionsBuilder::default()
        .since(&since)
        .filters(&filters)
        .build()
}

/// Returns the engine's status for a container; `None` if it has no health check.
pub(super) fn report(inspected: &ContainerInspectResponse) -> Option<HealthReport> {
    let health = inspected.state.as_ref()?.health.as_ref()?;
    let status = match health.status? {
        HealthStatusEnum::EMPTY | HealthStatusEnum::NONE => return None,
        HealthStatusEnum::STARTING => HealthStatus::Starting,
        HealthStatusEnum::HEALTHY => HealthStatus::Healthy,
        HealthStatusEnum::UNHEALTHY => HealthStatus::Unhealthy,
    };

    let last = health.log.iter().flatten().next_back();
    Some(HealthReport {
        status,
        output: last
            .and_then(|last| last.output.clone())
            .unwrap_or_default(),
    })
}

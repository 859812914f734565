//! Metrics of each service: its missing tasks, and the runs of a scheduled job.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::{Count, register};
use crate::snapshot::ServiceHealth;

type ByService<M> = Family<[(&'static str, String); 1], M>;

/// The families with a series for each service. The cluster's limit on services bounds them.
pub(super) struct ServiceMetrics {
    missing: ByService<Count>,
    failing: ByService<Count>,
    last_success: ByService<Count>,
    skipped: ByService<Counter>,
}

impl ServiceMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        Self {
            missing: register(
                registry,
                "shoal_service_missing_tasks",
                "Desired tasks of a service that are not running",
            ),
            failing: register(
                registry,
                "shoal_job_failing",
                "1 from a failed run of a scheduled job until one succeeds",
            ),
            last_success: register(
                registry,
                "shoal_job_last_success_timestamp_seconds",
                "Time of the last run that succeeded",
            ),
            skipped: register(
                registry,
                "shoal_job_skipped_runs",
                "Runs skipped because another run was in progress",
            ),
        }
    }

    /// Replaces all series, so that those of removed services disappear.
    pub(super) fn set(&self, services: &[ServiceHealth]) {
        self.missing.clear();
        self.failing.clear();
        self.last_success.clear();
        self.skipped.clear();

        for service in services {
            let labels = [("service", service.name.clone())];
            self.missing
                .get_or_create(&labels)
                .set(service.missing_tasks);

            let Some(runs) = &service.runs else { continue };
            let last_success = runs.last_success.map_or(0, |time| time.0 / 1_000_000_000);
            self.failing
                .get_or_create(&labels)
                .set(u64::from(runs.is_failing));
            self.last_success.get_or_create(&labels).set(last_success);
            self.skipped.get_or_create(&labels).inc_by(runs.skipped);
        }
    }
}

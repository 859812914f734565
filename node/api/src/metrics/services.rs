//! Metrics of each service: its missing tasks, and the runs of a scheduled job.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::Count;
use crate::snapshot::ServiceHealth;

type ByService<M> = Family<[(&'static str, String); 1], M>;

/// The families with a series for each service. The cluster's limit on services bounds them.
#[derive(Default)]
pub(super) struct ServiceMetrics {
    missing: ByService<Count>,
    failing: ByService<Count>,
    last_success: ByService<Count>,
    skipped: ByService<Counter>,
}

impl ServiceMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, family) in [
            (
                "shoal_service_missing_tasks",
                "Tasks that a service should run and does not",
                &metrics.missing,
            ),
            (
                "shoal_job_failing",
                "1 from a failed run of a scheduled job until one succeeds",
                &metrics.failing,
            ),
            (
                "shoal_job_last_success_timestamp_seconds",
                "Time of the last run that succeeded",
                &metrics.last_success,
            ),
        ] {
            registry.register(name, help, family.clone());
        }
        registry.register(
            "shoal_job_skipped_runs",
            "Times skipped because a run was in progress",
            metrics.skipped.clone(),
        );
        metrics
    }

    /// Replaces all series, so that those of removed services disappear.
    pub(super) fn set(&self, services: &[ServiceHealth]) {
        [&self.missing, &self.failing, &self.last_success]
            .into_iter()
            .for_each(Family::clear);
        self.skipped.clear();
        for ServiceHealth {
            name,
            missing_tasks,
            runs,
        } in services
        {
            let labels = [("service", name.clone())];
            self.missing.get_or_create(&labels).set(*missing_tasks);
            let Some(runs) = runs else { continue };
            self.failing
                .get_or_create(&labels)
                .set(u64::from(runs.is_failing));
            self.last_success
                .get_or_create(&labels)
                .set(runs.last_success.map_or(0, |time| time.0 / 1_000_000_000));
            self.skipped.get_or_create(&labels).inc_by(runs.skipped);
        }
    }
}

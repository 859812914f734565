//! Metrics of the resources that this node's tasks use.
//!
//! An engine may need a second to measure them. So a request waits only briefly: it gets the last values and starts a
//! new measurement.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::TaskUsage;
use tokio::time::timeout;

use crate::Api;
use crate::shoal::stats::local_task_usage;

/// Upper bound on tasks with metrics; a node that runs more leaves out the others.
const TASKS_MAX: usize = 1024;

/// Time that a request waits for new values.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Time that a request waits if the last values are older than [`AGE_MAX`].
const STALE_REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Age up to which the last values may be returned instead of new ones.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The last measured usage of the tasks. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct TaskMetrics {
    last: Arc<Mutex<Sample>>,
    /// Held during a measurement, so that there is only one at a time.
    refresh_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Sample {
    tasks: Vec<TaskUsage>,
    at: Option<Instant>,
}

impl TaskMetrics {
    fn last(&self) -> MutexGuard<'_, Sample> {
        self.last.lock()
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn record(&self, task: TaskUsage) {
        self.last().tasks.push(task);
    }

    /// Starts a measurement, unless one is in progress, and waits for it for a limited time.
    pub(super) async fn refresh(&self, api: &Api, me: NodeId) {
        let is_stale = self.last().at.is_none_or(|at| at.elapsed() > AGE_MAX);

        let api = api.clone();
        let metrics = self.clone();
        let measurement = tokio::spawn(async move {
            let Ok(_guard) = metrics.refresh_lock.try_lock() else {
                return;
            };
            if let Ok(mut tasks) = local_task_usage(&api, me).await {
                tasks.truncate(TASKS_MAX);
                *metrics.last() = Sample {
                    tasks,
                    at: Some(Instant::now()),
                };
            }
        });

        let limit = if is_stale {
            STALE_REFRESH_TIMEOUT
        } else {
            REFRESH_TIMEOUT
        };
        // After a timeout the measurement keeps running, for the next scrape.
        let _ = timeout(limit, measurement).await;
    }
}

impl Collector for TaskMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let tasks = &self.last().tasks;

        let help = "CPU time used by a task on this node";
        let kind = ConstCounter::new(0.0).metric_type();
        let mut family = encoder.encode_descriptor("shoal_task_cpu_seconds", help, None, kind)?;
        for task in tasks {
            let seconds = task.processor_ns as f64 / 1e9;
            ConstCounter::new(seconds).encode(family.encode_family(&labels(task))?)?;
        }

        let help = "Memory used by a task on this node, without reclaimable cache";
        let kind = ConstGauge::new(0i64).metric_type();
        let mut family = encoder.encode_descriptor("shoal_task_memory_bytes", help, None, kind)?;
        for task in tasks {
            let Some(bytes) = task.memory_bytes else {
                continue;
            };
            ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX))
                .encode(family.encode_family(&labels(task))?)?;
        }
        Ok(())
    }
}

fn labels(task: &TaskUsage) -> [(&'static str, String); 3] {
    [
        ("service", task.service.clone()),
        ("name", task.name.clone()),
        ("task", task.id.clone()),
    ]
}

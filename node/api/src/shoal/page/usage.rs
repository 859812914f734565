//! The cached CPU and memory usage of tasks, for the web page. It is refreshed in the background, so that an
//! unresponsive node does not delay the page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_protocol::docker_api::TaskUsage;

use crate::Api;
use crate::shoal::stats;

/// Shortest time between two samples.
const INTERVAL_MIN: Duration = Duration::from_secs(4);
/// The interval after a slow refresh, as a multiple of its duration. This bounds the load on a large cluster.
const INTERVAL_FACTOR: u32 = 4;
/// Age after which a sample is no longer shown.
const AGE_MAX: Duration = Duration::from_secs(30);

/// The resource usage of a task or a service.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Usage {
    /// CPU usage in cores; `None` before the second sample.
    pub(super) cpus: Option<f64>,
    pub(super) memory_bytes: u64,
}

/// The usage of all tasks and services at one time.
#[derive(Debug, Default)]
pub(super) struct UsageSample {
    /// By the task's identifier.
    pub(super) tasks: BTreeMap<String, Usage>,
    /// By the service's name.
    pub(super) services: BTreeMap<String, Usage>,
    counters: BTreeMap<String, TaskUsage>,
}

impl UsageSample {
    /// Returns the next sample, with CPU rates computed against this one.
    fn next(&self, counters: impl Iterator<Item = TaskUsage>) -> Self {
        let mut next = Self::default();
        for task in counters {
            let cpus = self
                .counters
                .get(&task.id)
                .and_then(|before| task.cpu_load_since(before));
            let usage = Usage {
                cpus,
                memory_bytes: task.memory_bytes.unwrap_or(0),
            };

            let sum = next.services.entry(task.service.clone()).or_default();
            if let Some(cpus) = cpus {
                sum.cpus = Some(cpus + sum.cpus.unwrap_or(0.0));
            }
            sum.memory_bytes = sum.memory_bytes.saturating_add(usage.memory_bytes);

            next.tasks.insert(task.id.clone(), usage);
            next.counters.insert(task.id.clone(), task);
        }
        next
    }
}

/// The last sample, and when the next one is due.
#[derive(Debug, Default)]
pub(super) struct UsageCache(Mutex<CacheState>);

#[derive(Debug, Default)]
struct CacheState {
    last: Option<(Instant, Arc<UsageSample>)>,
    due: Option<Instant>,
    is_refreshing: bool,
}

/// Returns the last sample, and starts a refresh if that is due.
pub(super) fn latest(api: &Api) -> Arc<UsageSample> {
    let mut cache = api.page_cache.usage.0.lock();
    let last = match &cache.last {
        Some((sampled_at, sample)) if sampled_at.elapsed() < AGE_MAX => sample.clone(),
        Some(_) | None => Arc::default(),
    };

    if !cache.is_refreshing && cache.due.is_none_or(|due| due <= Instant::now()) {
        cache.is_refreshing = true;
        tokio::spawn(refresh(api.clone(), last.clone()));
    }
    last
}

async fn refresh(api: Api, before: Arc<UsageSample>) {
    let started = Instant::now();
    let nodes = stats::usage_by_node(&api, false).await;
    let last = nodes.ok().map(|nodes| {
        let tasks = nodes.into_iter().flat_map(|node| node.tasks);
        (Instant::now(), Arc::new(before.next(tasks)))
    });

    let due = Some(Instant::now() + INTERVAL_MIN.max(started.elapsed() * INTERVAL_FACTOR));
    *api.page_cache.usage.0.lock() = CacheState {
        last,
        due,
        is_refreshing: false,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_usage_is_the_sum_of_its_tasks() {
        let task = |id: &str, time_ns, processor_ns| {
            let id = id.to_owned();
            let service = "web".to_owned();
            TaskUsage {
                id,
                service,
                time_ns,
                processor_ns,
                memory_bytes: Some(10),
                ..TaskUsage::default()
            }
        };
        let first = UsageSample::default().next([task("a", 0, 0), task("b", 0, 0)].into_iter());
        assert_eq!(
            first.services["web"],
            Usage {
                cpus: None,
                memory_bytes: 20
            }
        );
        let second =
            first.next([task("a", 100, 25), task("b", 100, 50), task("new", 100, 99)].into_iter());
        assert_eq!(
            second.services["web"],
            Usage {
                cpus: Some(0.75),
                memory_bytes: 30
            }
        );
        assert_eq!(
            second.tasks["new"],
            Usage {
                cpus: None,
                memory_bytes: 10
            }
        );
    }
}

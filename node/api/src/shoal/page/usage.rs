//! What tasks use, for the page. All nodes are asked in the background, so that a silent one delays no page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_protocol::docker_api::TaskUsage;

use crate::Api;
use crate::shoal::stats;

/// Shortest time between two readings.
const PAUSE_MIN: Duration = Duration::from_secs(4);
/// Pause after a slow reading as a multiple of its duration, so that a large cluster is not kept busy by readings.
const PAUSE_TIMES: u32 = 4;
/// Age from which a reading is no longer shown.
const AGE_MAX: Duration = Duration::from_secs(30);

/// What a task uses, or several together.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Load {
    /// Number of processors that it keeps busy; `None` before the second reading.
    pub(super) busy: Option<f64>,
    pub(super) memory_bytes: u64,
}

/// The loads at one time.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// By the task's identifier.
    pub(super) tasks: BTreeMap<String, Load>,
    /// By the service's name.
    pub(super) services: BTreeMap<String, Load>,
    read: BTreeMap<String, TaskUsage>,
}

impl Loads {
    /// Returns the loads since this reading.
    fn next(&self, read: impl Iterator<Item = TaskUsage>) -> Self {
        let mut next = Self::default();
        for task in read {
            let busy = self.read.get(&task.id).and_then(|before| task.busy_since(before));
            let load = Load { busy, memory_bytes: task.memory_bytes.unwrap_or(0) };
            let sum = next.services.entry(task.service.clone()).or_default();
            sum.busy = busy.map(|busy| busy + sum.busy.unwrap_or(0.0)).or(sum.busy);
            sum.memory_bytes = sum.memory_bytes.saturating_add(load.memory_bytes);
            next.tasks.insert(task.id.clone(), load);
            next.read.insert(task.id.clone(), task);
        }
        next
    }
}

/// The last reading, and when the next one is due.
#[derive(Debug, Default)]
pub(super) struct Readings(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    last: Option<(Instant, Arc<Loads>)>,
    due: Option<Instant>,
    is_reading: bool,
}

/// Returns the last reading, and begins another one if that is due.
pub(super) fn latest(api: &Api) -> Arc<Loads> {
    let mut kept = api.page.readings.0.lock();
    let last = kept.last.as_ref().filter(|(at, _)| at.elapsed() < AGE_MAX);
    let last = last.map(|(_, loads)| loads.clone()).unwrap_or_default();
    if !kept.is_reading && kept.due.is_none_or(|due| due <= Instant::now()) {
        kept.is_reading = true;
        tokio::spawn(read(api.clone(), last.clone()));
    }
    last
}

async fn read(api: Api, before: Arc<Loads>) {
    let began = Instant::now();
    let nodes = stats::of_nodes(&api, false).await;
    let last =
        nodes.ok().map(|nodes| (Instant::now(), Arc::new(before.next(nodes.into_iter().flat_map(|node| node.tasks)))));
    let due = Some(Instant::now() + PAUSE_MIN.max(began.elapsed() * PAUSE_TIMES));
    *api.page.readings.0.lock() = Kept { last, due, is_reading: false };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_uses_what_its_tasks_use() {
        let task = |id: &str, time_ns, processor_ns| {
            let id = id.to_owned();
            let service = "web".to_owned();
            TaskUsage { id, service, time_ns, processor_ns, memory_bytes: Some(10), ..TaskUsage::default() }
        };
        let first = Loads::default().next([task("a", 0, 0), task("b", 0, 0)].into_iter());
        assert_eq!(first.services["web"], Load { busy: None, memory_bytes: 20 });
        let second = first.next([task("a", 100, 25), task("b", 100, 50), task("new", 100, 99)].into_iter());
        assert_eq!(second.services["web"], Load { busy: Some(0.75), memory_bytes: 30 });
        assert_eq!(second.tasks["new"], Load { busy: None, memory_bytes: 10 });
    }
}

//! Metrics of the tasks behind published ports.
//!
//! A connection holds the counters of its task, so counting takes no lock. The number of exported tasks is bounded: see
//! [`BACKENDS_MAX`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_control::network::routes::Backend;
use shoal_protocol::TaskId;

use super::{Counter, Labels};

/// Maximum number of tasks with counters of their own, over all ports, including tasks that are gone but still have
/// connections. Further tasks are counted together as task `other` of their port.
pub const BACKENDS_MAX: usize = 1024;

/// The counters of one task behind a published port.
#[derive(Debug, Default)]
pub struct BackendCounts {
    /// Connections that reached the task, or flows for UDP.
    pub connections: Counter,
    /// Attempts to reach the task that failed or were too slow.
    pub attempts_failed: Counter,
    /// Times that the task was ejected, so that it is not tried for a while.
    pub ejections: Counter,
    /// Connections that are open now (a gauge).
    pub open: Counter,
}

/// A connection that reached a task. It counts as open until this is dropped.
#[derive(Debug)]
pub(in super::super) struct OpenConnection(Arc<BackendCounts>);

impl OpenConnection {
    pub(in super::super) fn new(counts: Arc<BackendCounts>) -> Self {
        counts.connections.add(1);
        counts.open.add(1);
        Self(counts)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.open.sub(1);
    }
}

/// The counters of the tasks behind one port.
#[derive(Debug, Clone, Default)]
pub(super) struct Backends {
    tasks: BTreeMap<TaskId, TaskSeries>,
    /// Shared counters of the tasks beyond the limit.
    others: Arc<BackendCounts>,
}

#[derive(Debug, Clone)]
struct TaskSeries {
    name: Arc<str>,
    counts: Arc<BackendCounts>,
    /// True if the task is no longer behind the port.
    is_gone: bool,
}

impl Backends {
    /// Returns the number of tasks with counters of their own.
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Replaces the tasks behind the port and returns the counters of each. At most `capacity` tasks get their own
    /// counters.
    pub(super) fn set_backends(
        &mut self,
        route: &BTreeMap<TaskId, Backend>,
        capacity: usize,
    ) -> BTreeMap<TaskId, Arc<BackendCounts>> {
        for (task, series) in &mut self.tasks {
            series.is_gone = !route.contains_key(task);
        }
        self.prune();

        let mut counts = BTreeMap::new();
        for (&task, backend) in route {
            if self.tasks.len() < capacity && !self.tasks.contains_key(&task) {
                let series = TaskSeries {
                    name: backend.name.clone(),
                    counts: Arc::default(),
                    is_gone: false,
                };
                self.tasks.insert(task, series);
            }

            let own = self
                .tasks
                .get(&task)
                .map_or(&self.others, |series| &series.counts);
            counts.insert(task, own.clone());
        }
        counts
    }

    /// Removes tasks that are gone and have no open connection.
    pub(super) fn prune(&mut self) {
        self.tasks
            .retain(|_, series| !series.is_gone || series.counts.open.get() > 0);
    }

    /// Returns the name, ID and counters of each task. Task `other` is included only once it has been used.
    fn series(&self) -> impl Iterator<Item = (String, String, &BackendCounts)> {
        let own = self
            .tasks
            .iter()
            .map(|(task, series)| (series.name.to_string(), label(*task), &*series.counts));
        let is_used = self.others.connections.get() + self.others.attempts_failed.get() > 0;
        let others = is_used.then(|| (OTHER.to_owned(), OTHER.to_owned(), &*self.others));
        own.chain(others)
    }
}

/// Label for the tasks without counters of their own.
const OTHER: &str = "other";

/// Returns the label for a task's ID. It is empty for a port in host mode, whose task is not known here.
fn label(task: TaskId) -> String {
    if task == TaskId::default() {
        String::new()
    } else {
        task.to_string()
    }
}

/// Name, help text and value of a metric that each task has.
type Family = (&'static str, &'static str, fn(&BackendCounts) -> &Counter);

const COUNTERS: [Family; 3] = [
    (
        "shoal_ingress_backend_connections",
        "Client connections (UDP: flows) that reached a task, by published port and task",
        |task| &task.connections,
    ),
    (
        "shoal_ingress_backend_attempts_failed",
        "Connection attempts to a task that failed or timed out, by published port and task",
        |task| &task.attempts_failed,
    ),
    (
        "shoal_ingress_backend_ejections",
        "Times that a task was ejected for a while after failures, by published port and task",
        |task| &task.ejections,
    ),
];

/// Encodes the metrics of the tasks behind all ports.
pub(super) fn encode<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    ports: impl Iterator<Item = (&'a Labels, &'a Backends)> + Clone,
) -> fmt::Result {
    let mut tasks = Vec::new();
    for ([number, protocol], backends) in ports {
        for (name, task, counts) in backends.series() {
            let labels = [
                number.clone(),
                protocol.clone(),
                ("name", name),
                ("task", task),
            ];
            tasks.push((labels, counts));
        }
    }

    for (name, help, value) in COUNTERS {
        let mut family =
            encoder.encode_descriptor(name, help, None, ConstCounter::new(0u64).metric_type())?;
        for (labels, counts) in &tasks {
            ConstCounter::new(value(counts).get()).encode(family.encode_family(labels)?)?;
        }
    }

    let help = "Open client connections (UDP: flows) to a task, by published port and task";
    let kind = ConstGauge::new(0i64).metric_type();
    let mut family = encoder.encode_descriptor("shoal_ingress_backend_open", help, None, kind)?;
    for (labels, counts) in &tasks {
        let open = i64::try_from(counts.open.get()).unwrap_or(i64::MAX);
        ConstGauge::new(open).encode(family.encode_family(labels)?)?;
    }
    Ok(())
}

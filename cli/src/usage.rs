//! Resource usage of tasks, and the CPU load between two samples.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{NodeUsage, TaskUsage};

use crate::client::Client;
use crate::error::CliError;

/// The resource usage of all tasks at one point in time.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Usages {
    /// Usage of the tasks on each node.
    pub(crate) nodes: Vec<NodeUsage>,
    /// Number of CPUs that each task keeps busy, by its identifier: 0.5 is half of one.
    busy: BTreeMap<String, f64>,
}

impl Usages {
    /// Fetches a new sample from the daemon. The CPU load is known from the second sample on.
    pub(crate) async fn refresh(&self, client: &Client) -> Result<Self, CliError> {
        Ok(self.next(client.get("/shoal/stats").await?))
    }

    /// Returns a new sample, with the CPU load since this one.
    pub(crate) fn next(&self, nodes: Vec<NodeUsage>) -> Self {
        let before: BTreeMap<&str, &TaskUsage> = self
            .tasks()
            .map(|(_, task)| (task.id.as_str(), task))
            .collect();

        let mut busy = BTreeMap::new();
        for task in nodes.iter().flat_map(|node| &node.tasks) {
            if let Some(earlier) = before.get(task.id.as_str())
                && let Some(load) = task.cpu_load_since(earlier)
            {
                busy.insert(task.id.clone(), load);
            }
        }
        Self { nodes, busy }
    }

    /// Returns all tasks with their nodes.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&NodeUsage, &TaskUsage)> {
        self.nodes
            .iter()
            .flat_map(|node| node.tasks.iter().map(move |task| (node, task)))
    }

    /// Returns a task's CPU load, such as `12.34%` of one CPU; `None` before the second sample.
    pub(crate) fn processor_text(&self, task: &str) -> Option<String> {
        self.busy.get(task).map(|busy| percent(*busy))
    }

    /// Returns the CPU load and the bytes of memory of each service, by its name.
    pub(crate) fn of_services(&self) -> BTreeMap<&str, (Option<f64>, u64)> {
        let mut sums: BTreeMap<&str, (Option<f64>, u64)> = BTreeMap::new();
        for (_, task) in self.tasks() {
            let (busy, memory) = sums.entry(&task.service).or_default();
            if let Some(load) = self.busy.get(&task.id) {
                *busy = Some(busy.unwrap_or(0.0) + load);
            }
            *memory = memory.saturating_add(task.memory_bytes.unwrap_or(0));
        }
        sums
    }
}

/// Formats a ratio as a percentage.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.2}%", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(time_ns: u64, processor_ns: u64, container: &str) -> Vec<NodeUsage> {
        let task = TaskUsage {
            id: "t".to_owned(),
            container_id: container.to_owned(),
            time_ns,
            processor_ns,
            ..TaskUsage::default()
        };
        vec![NodeUsage {
            tasks: vec![task],
            ..NodeUsage::default()
        }]
    }

    #[test]
    fn processor_load_is_computed_from_two_readings() {
        let first = Usages::default().next(reading(1_000, 500, "a"));
        assert_eq!(first.processor_text("t"), None);
        for (second, want) in [
            (reading(3_000, 3_500, "a"), Some("150.00%")),
            (reading(3_000, 500, "a"), Some("0.00%")),
            (reading(1_000, 500, "a"), None),
            (reading(3_000, 100, "a"), None),
            (reading(3_000, 3_500, "b"), None),
        ] {
            assert_eq!(
                first.next(second.clone()).processor_text("t").as_deref(),
                want,
                "{second:?}"
            );
        }
    }
}

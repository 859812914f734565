//! Resource usage of tasks: the response to `GET /shoal/stats`.

use serde::{Deserialize, Serialize};

/// The resources that the running tasks of one node use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeUsage {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// The reason why the node did not respond; empty if it did.
    pub error: String,
    /// Usage of each running task.
    pub tasks: Vec<TaskUsage>,
}

/// The resources that one task uses. Counters start with its container. `None` means that the node does not count the
/// value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskUsage {
    /// Identifier of the task.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of the service.
    pub service: String,
    /// Display name of the task, such as `db.1`.
    pub name: String,
    /// Identifier of the container.
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Time of the reading, in nanoseconds since 1970.
    pub time_ns: u64,
    /// CPU time in nanoseconds, summed over all CPUs.
    pub processor_ns: u64,
    /// Memory in use in bytes, without the cache that the kernel reclaims first.
    pub memory_bytes: Option<u64>,
    /// Memory limit in bytes, or the machine's memory if the task has no limit.
    pub memory_limit_bytes: Option<u64>,
    /// Bytes received from networks.
    pub received_bytes: Option<u64>,
    /// Bytes sent to networks.
    pub sent_bytes: Option<u64>,
    /// Bytes read from disks.
    pub read_bytes: Option<u64>,
    /// Bytes written to disks.
    pub written_bytes: Option<u64>,
    /// Number of processes and threads.
    pub processes: Option<u64>,
}

impl TaskUsage {
    /// Returns the number of CPUs that the task has kept busy since an earlier reading: 0.5 is half of one.
    /// `None` if that reading is not an earlier one of the same container.
    pub fn cpu_load_since(&self, before: &Self) -> Option<f64> {
        if before.container_id != self.container_id || before.time_ns >= self.time_ns {
            return None;
        }

        let elapsed = self.time_ns - before.time_ns;
        let busy = self.processor_ns.checked_sub(before.processor_ns)?;
        Some(busy as f64 / elapsed as f64)
    }
}

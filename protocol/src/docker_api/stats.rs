//! Resource usage of containers. Source: Docker Engine API v1.50, `ContainerStatsResponse`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The resources that a container uses. Counters start with the container. Values that the kernel does not count are
/// absent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStats {
    /// Name of the container, with a leading slash.
    pub name: String,
    /// Identifier of the container.
    pub id: String,
    /// Time when these values were read.
    pub read: String,
    /// Time when `precpu_stats` was read.
    pub preread: String,
    /// CPU time used so far.
    pub cpu_stats: CpuStats,
    /// CPU time at the previous reading; clients compute the load from the difference.
    pub precpu_stats: CpuStats,
    /// Memory in use.
    pub memory_stats: MemoryStats,
    /// Bytes read from and written to disks.
    pub blkio_stats: BlockIoStats,
    /// Number of processes and threads.
    pub pids_stats: PidsStats,
    /// Traffic of each interface, by name; `None` if the container uses the host's network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<BTreeMap<String, InterfaceStats>>,
    /// Only used on Windows; always 0.
    pub num_procs: u32,
    /// Only used on Windows; always empty.
    pub storage_stats: BTreeMap<String, u64>,
}

/// CPU time of a container and its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    /// CPU time of the container.
    pub cpu_usage: CpuUsage,
    /// Total time of all CPUs of the machine in nanoseconds, whether busy or idle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_cpu_usage: Option<u64>,
    /// Number of CPUs of the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub online_cpus: Option<usize>,
    /// Effects of the container's CPU limit.
    pub throttling_data: Throttling,
}

/// CPU time of a container, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    /// Total of all CPUs.
    pub total_usage: u64,
    /// Time on each CPU; `None` with cgroup v2, which does not count it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percpu_usage: Option<Vec<u64>>,
    /// Time spent in the kernel.
    pub usage_in_kernelmode: u64,
    /// Time spent in user space.
    pub usage_in_usermode: u64,
}

/// The effects of a container's CPU limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    /// Number of periods in which the limit was enforced.
    pub periods: u64,
    /// Number of these periods in which the container was throttled.
    pub throttled_periods: u64,
    /// Total time throttled, in nanoseconds.
    pub throttled_time: u64,
}

/// Memory of a container, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStats {
    /// Memory in use, including the page cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<u64>,
    /// The highest usage so far; `None` with cgroup v2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_usage: Option<u64>,
    /// Number of times that the limit was reached; `None` with cgroup v2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failcnt: Option<u64>,
    /// The container's limit, or the machine's memory if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Breakdown of the usage, under the kernel's names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stats: Option<BTreeMap<String, u64>>,
}

impl MemoryStats {
    /// Returns the memory in use without the cache that the kernel reclaims first. Source: docker/cli,
    /// `calculateMemUsageUnixNoCache`.
    pub fn used(&self) -> Option<u64> {
        let usage = self.usage?;
        let cache = self.inactive_file_cache().unwrap_or(0);
        Some(usage.checked_sub(cache).unwrap_or(usage))
    }

    fn inactive_file_cache(&self) -> Option<u64> {
        let stats = self.stats.as_ref()?;
        stats
            .get("total_inactive_file")
            .or_else(|| stats.get("inactive_file"))
            .copied()
    }
}

/// Disk I/O of a container. Docker's other fields are left out, as they are always `null` on today's kernels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockIoStats {
    /// Bytes for each disk and operation.
    pub io_service_bytes_recursive: Option<Vec<BlockIo>>,
}

impl BlockIoStats {
    /// Returns the bytes of an operation, `read` or `write`, summed over all disks.
    pub fn bytes(&self, operation: &str) -> Option<u64> {
        let disks = self.io_service_bytes_recursive.as_ref()?;
        let bytes = disks
            .iter()
            .filter(|disk| disk.op.eq_ignore_ascii_case(operation))
            .map(|disk| disk.value)
            .sum();
        Some(bytes)
    }
}

/// The bytes of one operation on one disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockIo {
    /// Major number of the device.
    pub major: u64,
    /// Minor number of the device.
    pub minor: u64,
    /// The kernel's name of the operation, such as `read` or `write`; capitalised with cgroup v1.
    pub op: String,
    /// Number of bytes.
    pub value: u64,
}

/// The processes and threads of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PidsStats {
    /// Number of processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<u64>,
    /// Upper bound on that number; `None` if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
}

/// Traffic of a network interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InterfaceStats {
    /// Number of bytes received.
    pub rx_bytes: u64,
    /// Number of packets received.
    pub rx_packets: u64,
    /// Packets received with errors.
    pub rx_errors: u64,
    /// Incoming packets dropped for lack of buffer space.
    pub rx_dropped: u64,
    /// Number of bytes sent.
    pub tx_bytes: u64,
    /// Number of packets sent.
    pub tx_packets: u64,
    /// Packets that failed to be sent.
    pub tx_errors: u64,
    /// Outgoing packets dropped for lack of buffer space.
    pub tx_dropped: u64,
}

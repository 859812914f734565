//! Converts a container's limits on memory, CPU and processes to cgroup values, and updates them. Sources: Linux,
//! `cgroup-v2.rst`, "Controllers", and `cgroup-v1/memory.rst`.

use std::io;
use std::path::Path;

use shoal_protocol::spec::Limits;

use super::{ROOT, has_controller, is_unified, write};

/// The CFS period to which a CPU quota refers, in microseconds.
pub const CPU_PERIOD_MICROS: u64 = 100_000;

/// The controllers that enforce limits, each with what it limits and how to enable it.
const CONTROLLERS: [(&str, &str, &str); 3] = [
    (
        "memory",
        "memory",
        "add 'cgroup_enable=memory' to the kernel's command line (/boot/firmware/cmdline.txt on a Raspberry Pi) and reboot",
    ),
    ("cpu", "CPU", "use a kernel with CONFIG_CFS_BANDWIDTH"),
    ("pids", "process", "use a kernel with CONFIG_CGROUP_PIDS"),
];

/// Returns a warning for each kind of limit that this machine cannot enforce.
pub fn missing_controller_warnings() -> Vec<String> {
    let missing = CONTROLLERS
        .iter()
        .filter(|(name, ..)| !has_controller(name));
    missing
        .map(|(name, kind, remedy)| {
            format!(
                "this machine has no {name} cgroup controller, so containers run without {kind} limits; to enable it, \
                 {remedy}"
            )
        })
        .collect()
}

/// Limits in the kernel's units; `None` stands for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CgroupLimits {
    /// Bytes of memory. As with Docker, a container may use as much swap again.
    pub memory: Option<i64>,
    /// Microseconds of processor time in each period.
    pub quota: Option<i64>,
    pub processes: Option<i64>,
}

impl CgroupLimits {
    /// Converts limits. `processes` is the default for the pids limit; 0 means no limit.
    pub fn new(limits: &Limits, processes: u64) -> Self {
        let bound = |value: u128| (value > 0).then(|| i64::try_from(value).unwrap_or(i64::MAX));
        // The kernel refuses quotas under a millisecond.
        let quota = (u128::from(limits.nano_cpus) * u128::from(CPU_PERIOD_MICROS) / 1_000_000_000)
            .max(1000);
        Self {
            memory: bound(limits.memory_bytes.into()),
            quota: bound(quota).filter(|_| limits.nano_cpus > 0),
            processes: bound(
                if limits.pids > 0 {
                    limits.pids
                } else {
                    processes
                }
                .into(),
            ),
        }
    }

    /// Discards the limits that this machine has no controller for, as Docker does.
    pub fn enforceable(self) -> Self {
        Self {
            memory: self.memory.filter(|_| has_controller("memory")),
            quota: self.quota.filter(|_| has_controller("cpu")),
            processes: self.processes.filter(|_| has_controller("pids")),
        }
    }

    /// Changes the limits of a group from `before` to these. After an error, some of them may be applied.
    pub fn set(&self, before: &Self, group: &str) -> io::Result<()> {
        let (after, before) = (self.enforceable(), before.enforceable());
        for (controller, file, value) in after.writes_from(&before, is_unified()) {
            let path = Path::new(ROOT).join(controller).join(group).join(file);
            // The kernel may not limit swap.
            if path.exists() || !matches!(file, SWAP | MEMORY_AND_SWAP) {
                write(&path, &value)
                    .map_err(|error| io::Error::new(error.kind(), format!("{file}: {error}")))?;
            }
        }
        Ok(())
    }

    /// Returns what to write, in this order: each file with its hierarchy and its value.
    fn writes_from(
        &self,
        before: &Self,
        is_unified: bool,
    ) -> Vec<(&'static str, &'static str, String)> {
        let text = |bound: Option<i64>, none: &str| {
            bound.map_or_else(|| none.to_owned(), |bound| bound.to_string())
        };
        let mut writes = Vec::new();
        if self.memory != before.memory && is_unified {
            writes.extend(["memory.max", SWAP].map(|file| ("", file, text(self.memory, "max"))));
        } else if self.memory != before.memory {
            writes.push(("memory", "memory.limit_in_bytes", text(self.memory, "-1")));
            writes.push((
                "memory",
                MEMORY_AND_SWAP,
                text(self.memory.map(|bytes| bytes.saturating_mul(2)), "-1"),
            ));
            // The memory limit must never exceed the limit on memory plus swap.
            if self.memory.unwrap_or(i64::MAX) > before.memory.unwrap_or(i64::MAX) {
                writes.reverse();
            }
        }
        if self.quota != before.quota && is_unified {
            writes.push((
                "",
                "cpu.max",
                format!("{} {CPU_PERIOD_MICROS}", text(self.quota, "max")),
            ));
        } else if self.quota != before.quota {
            writes.push(("cpu", "cpu.cfs_quota_us", text(self.quota, "-1")));
        }
        if self.processes != before.processes {
            writes.push((
                if is_unified { "" } else { "pids" },
                "pids.max",
                text(self.processes, "max"),
            ));
        }
        writes
    }
}

const SWAP: &str = "memory.swap.max";
const MEMORY_AND_SWAP: &str = "memory.memsw.limit_in_bytes";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_written_and_memory_never_exceeds_memory_and_swap() {
        let cgroup_limits = |memory_bytes, nano_cpus, pids| {
            CgroupLimits::new(
                &Limits {
                    nano_cpus,
                    memory_bytes,
                    pids,
                },
                0,
            )
        };
        for (before, after, is_unified, want) in [
            (cgroup_limits(5, 0, 3), cgroup_limits(5, 0, 3), true, ""),
            (
                cgroup_limits(0, 0, 0),
                cgroup_limits(5, 0, 0),
                false,
                "memory.limit_in_bytes=5 memory.memsw.limit_in_bytes=10",
            ),
            (
                cgroup_limits(5, 0, 0),
                cgroup_limits(20, 0, 0),
                false,
                "memory.memsw.limit_in_bytes=40 memory.limit_in_bytes=20",
            ),
            (
                cgroup_limits(0, 0, 3),
                cgroup_limits(0, 1, 0),
                false,
                "cpu.cfs_quota_us=1000 pids.max=max",
            ),
            (
                cgroup_limits(5, 0, 0),
                cgroup_limits(20, 500_000_000, 0),
                true,
                "memory.max=20 memory.swap.max=20 cpu.max=50000 100000",
            ),
        ] {
            let writes = after
                .writes_from(&before, is_unified)
                .into_iter()
                .map(|(_, file, value)| format!("{file}={value}"));
            assert_eq!(writes.collect::<Vec<_>>().join(" "), want);
        }
    }
}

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
        "add 'cgroup_enable=memory' to the kernel's command line (/boot/firmware/cmdline.txt on a Raspberry Pi) \
         and reboot",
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
    /// Bytes of memory. As with Docker, a container may use the same amount of swap in addition.
    pub memory: Option<i64>,
    /// Microseconds of CPU time in each period.
    pub quota: Option<i64>,
    pub processes: Option<i64>,
}

impl CgroupLimits {
    /// Converts limits. `processes` is the default for the pids limit; 0 means no limit.
    pub fn new(limits: &Limits, processes: u64) -> Self {
        let quota = if limits.nano_cpus > 0 {
            let micros =
                u128::from(limits.nano_cpus) * u128::from(CPU_PERIOD_MICROS) / 1_000_000_000;
            // The kernel refuses quotas under a millisecond.
            to_limit(micros.max(1000))
        } else {
            None
        };
        let processes = if limits.pids > 0 {
            limits.pids
        } else {
            processes
        };

        Self {
            memory: to_limit(limits.memory_bytes.into()),
            quota,
            processes: to_limit(processes.into()),
        }
    }

    /// Discards the limits that this machine has no controller for, as Docker does.
    pub fn enforceable(self) -> Self {
        Self {
            memory: if_enforceable(self.memory, "memory"),
            quota: if_enforceable(self.quota, "cpu"),
            processes: if_enforceable(self.processes, "pids"),
        }
    }

    /// Changes the limits of a group from `before` to these. After an error, some of them may be applied.
    pub fn set(&self, before: &Self, group: &str) -> io::Result<()> {
        let (after, before) = (self.enforceable(), before.enforceable());
        for (controller, file, value) in after.writes_from(&before, is_unified()) {
            let path = Path::new(ROOT).join(controller).join(group).join(file);
            // The kernel may not support swap limits.
            if !path.exists() && matches!(file, SWAP | MEMORY_AND_SWAP) {
                continue;
            }

            write(&path, &value)
                .map_err(|error| io::Error::new(error.kind(), format!("{file}: {error}")))?;
        }
        Ok(())
    }

    /// Returns the writes that change `before` to these limits, in order. Each is a hierarchy, a file and a value.
    fn writes_from(
        &self,
        before: &Self,
        is_unified: bool,
    ) -> Vec<(&'static str, &'static str, String)> {
        let mut writes = Vec::new();

        if self.memory != before.memory {
            if is_unified {
                writes.push(("", "memory.max", format_limit(self.memory, "max")));
                writes.push(("", SWAP, format_limit(self.memory, "max")));
            } else {
                let with_swap = self.memory.map(|bytes| bytes.saturating_mul(2));
                writes.push((
                    "memory",
                    "memory.limit_in_bytes",
                    format_limit(self.memory, "-1"),
                ));
                writes.push(("memory", MEMORY_AND_SWAP, format_limit(with_swap, "-1")));
                // The memory limit must never exceed the limit on memory plus swap.
                if self.memory.unwrap_or(i64::MAX) > before.memory.unwrap_or(i64::MAX) {
                    writes.reverse();
                }
            }
        }

        if self.quota != before.quota {
            if is_unified {
                let value = format!("{} {CPU_PERIOD_MICROS}", format_limit(self.quota, "max"));
                writes.push(("", "cpu.max", value));
            } else {
                writes.push(("cpu", "cpu.cfs_quota_us", format_limit(self.quota, "-1")));
            }
        }

        if self.processes != before.processes {
            let hierarchy = if is_unified { "" } else { "pids" };
            writes.push((hierarchy, "pids.max", format_limit(self.processes, "max")));
        }
        writes
    }
}

/// Converts a value for which 0 means no limit, saturating at the kernel's maximum.
fn to_limit(value: u128) -> Option<i64> {
    (value > 0).then(|| i64::try_from(value).unwrap_or(i64::MAX))
}

/// Returns `limit` if this machine has the controller that enforces it.
fn if_enforceable(limit: Option<i64>, controller: &str) -> Option<i64> {
    let limit = limit?;
    has_controller(controller).then_some(limit)
}

/// Formats a limit for a control file in which `unlimited` stands for no limit.
fn format_limit(limit: Option<i64>, unlimited: &str) -> String {
    match limit {
        Some(limit) => limit.to_string(),
        None => unlimited.to_owned(),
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

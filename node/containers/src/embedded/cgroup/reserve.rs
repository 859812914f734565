//! Limits the memory of all containers together to what the machine has free for them.
//!
//! Without a limit, the kernel evicts the code of every process before it kills a leaking container, and the machine is
//! unresponsive for minutes. With one, that container is killed while the daemon and sshd still have their pages.

use std::path::Path;
use std::{fs, io};

use shoal_protocol::NodeId;

use super::{hierarchies, node_groups, write};
use crate::memory::{self, GroupMemory};

/// The files of a group's memory, and the lines of `memory.stat` that count what the kernel can reclaim.
struct Files {
    limit: &'static str,
    usage: &'static str,
    reclaimable: &'static [&'static str],
}

/// For cgroup v2 and v1. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/memory.rst`.
const FILES: [Files; 2] = [
    Files {
        limit: "memory.max",
        usage: "memory.current",
        reclaimable: &["active_file", "inactive_file", "slab_reclaimable"],
    },
    Files {
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        reclaimable: &["total_active_file", "total_inactive_file"],
    },
];

/// Renews the limit of the groups that contain a node's containers. Blocks while the kernel reclaims their cache.
pub fn limit_memory(node: NodeId, reserved_bytes: u64) -> io::Result<()> {
    let groups = node_groups(node);
    for root in hierarchies()? {
        for group in groups.iter().map(|group| root.join(group)) {
            let Some(files) = FILES.iter().find(|files| group.join(files.limit).exists()) else {
                continue;
            };

            let containers = measure(&group, files)?;
            if let Some(limit) =
                memory::next_limit(memory::of_machine()?, containers, reserved_bytes)
            {
                tracing::debug!(
                    limit,
                    used = containers.used,
                    "limiting the memory of all containers"
                );
                write(&group.join(files.limit), &limit.to_string())?;
            }
        }
    }
    Ok(())
}

fn measure(group: &Path, files: &Files) -> io::Result<GroupMemory> {
    let number = |file: &str| {
        fs::read_to_string(group.join(file)).map(|text| text.trim().parse::<u64>().ok())
    };

    let stat = fs::read_to_string(group.join("memory.stat"))?;
    let reclaimable: u64 = stat
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(name, _)| files.reclaimable.contains(name))
        .filter_map(|(_, bytes)| bytes.parse::<u64>().ok())
        .sum();

    Ok(GroupMemory {
        used: number(files.usage)?
            .unwrap_or(0)
            .saturating_sub(reclaimable),
        // Without a limit, cgroup v2 has the word `max`.
        limit: number(files.limit)?.unwrap_or(u64::MAX),
    })
}

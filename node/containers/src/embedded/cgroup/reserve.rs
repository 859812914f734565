//! Reserves some of the machine's memory that no container may use, as the kubelet does with "node allocatable".
//!
//! Without a limit, the kernel evicts the code of every process before it kills a leaking container, and the machine is
//! unresponsive for minutes. With one, that container is killed while the daemon and sshd still have their pages.

use std::io;
use std::path::Path;

use super::{hierarchies, write};
use crate::memory;

/// The file with a group's limit, and the line of `memory.stat` with the memory that cannot be reclaimed, in cgroup v2
/// and v1. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/memory.rst`.
const FILES: [(&str, &str); 2] = [
    ("memory.max", "anon "),
    ("memory.limit_in_bytes", "total_rss "),
];

/// Limits the memory of the group that contains `container` and the node's other containers.
pub fn reserve_memory(container: &str, reserved_bytes: u64) -> io::Result<()> {
    let Some(parent) = Path::new(container).parent() else {
        return Ok(());
    };
    let limit = memory::total_bytes()?.saturating_sub(reserved_bytes);

    for root in hierarchies()? {
        let group = root.join(parent);
        for (file, usage_line) in FILES {
            // Containers from before an upgrade may already use more, and the limit would kill one of them.
            if group.join(file).exists() && usage(&group, usage_line)? < limit {
                write(&group.join(file), &limit.to_string())?;
            }
        }
    }
    Ok(())
}

fn usage(group: &Path, prefix: &str) -> io::Result<u64> {
    let stat = std::fs::read_to_string(group.join("memory.stat"))?;
    let bytes = stat
        .lines()
        .find_map(|line| line.strip_prefix(prefix)?.parse().ok());
    Ok(bytes.unwrap_or(0))
}

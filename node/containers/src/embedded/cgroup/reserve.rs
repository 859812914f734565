//! Reserves some of the machine's memory that no container may use, as the kubelet does with "node allocatable".
//!
//! Without a limit, the kernel evicts the code of every process before it kills a leaking container, and the machine is
//! unresponsive for minutes. With one, that container is killed while the daemon and sshd still have their pages.

use std::io;
use std::path::Path;

use super::{hierarchies, write};
use crate::driver::Capacity;

/// Bounds in bytes on the reserve, which is a twentieth of the memory. On a small machine it is a third at most.
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 1 << 30;

/// The file with a group's limit, and the line of `memory.stat` with the memory that cannot be reclaimed, in cgroup v2
/// and v1. Source: Linux, `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/memory.rst`.
const FILES: [(&str, &str); 2] = [
    ("memory.max", "anon "),
    ("memory.limit_in_bytes", "total_rss "),
];

/// Limits the memory of the group that contains `container` and the node's other containers.
pub fn reserve_memory(container: &str) -> io::Result<()> {
    let Some(parent) = Path::new(container).parent() else {
        return Ok(());
    };
    let limit = containers_limit(Capacity::of_host()?.memory_bytes);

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

/// Returns the bytes that containers may use on a machine with `total` bytes.
fn containers_limit(total: u64) -> u64 {
    total - (total / 20).clamp(RESERVE_MIN, RESERVE_MAX).min(total / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_machine_within_bounds() {
        for (total, reserve) in [(480, 160), (2048, 256), (10_240, 512), (65_536, 1024)] {
            assert_eq!(total - (containers_limit(total << 20) >> 20), reserve);
        }
    }
}

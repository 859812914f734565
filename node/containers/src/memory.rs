//! The memory of this machine, and the part of it that containers may use.

use std::{fs, io};

/// Bounds in bytes on the default reserve.
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 1 << 30;

/// The least by which the containers can grow after their limit was lowered.
const HEADROOM: u64 = 64 << 20;
/// The smallest change of that limit that is worth a write.
const STEP: u64 = 4 << 20;

/// The memory of a machine, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineMemory {
    total: u64,
    /// What is free, or a cache that the kernel can reclaim.
    available: u64,
}

/// The memory of all containers together, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupMemory {
    /// What the kernel cannot reclaim.
    pub(crate) used: u64,
    pub(crate) limit: u64,
}

/// Returns the memory of this machine. In an LXC container, `sysinfo` would return that of its host.
pub(crate) fn of_machine() -> io::Result<MachineMemory> {
    let meminfo = fs::read_to_string("/proc/meminfo")?;
    let zfs = fs::read_to_string("/proc/spl/kstat/zfs/arcstats").unwrap_or_default();
    parse(&meminfo, &zfs).ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))
}

pub(crate) fn total_bytes() -> io::Result<u64> {
    Ok(of_machine()?.total)
}

/// The cache of ZFS shrinks to `c_min` on demand, but `MemAvailable` does not count it. Source: OpenZFS, issue 10255.
fn parse(meminfo: &str, arcstats: &str) -> Option<MachineMemory> {
    let of_kernel = |name: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = value.strip_suffix("kB")?.trim().parse().ok()?;
        kib.checked_mul(1024)
    };
    let of_zfs = |name: &str| {
        let line = arcstats.lines().find_map(|line| line.strip_prefix(name));
        let bytes = line.and_then(|line| line.split_whitespace().last()?.parse::<u64>().ok());
        bytes.unwrap_or(0)
    };

    let total = of_kernel("MemTotal:")?;
    let zfs_cache = of_zfs("size ").saturating_sub(of_zfs("c_min "));
    let available = of_kernel("MemAvailable:").unwrap_or(total);
    Some(MachineMemory {
        total,
        available: available.saturating_add(zfs_cache),
    })
}

/// Returns the new limit of all containers; `None` if it stays.
///
/// They may have what they use and what is available, less a quarter of the `reserve` for the code of other programs. A
/// leak moves memory from the second term to the first, so it does not move the limit. Neither does a growing cache.
pub(crate) fn next_limit(
    machine: MachineMemory,
    containers: GroupMemory,
    reserve: u64,
) -> Option<u64> {
    let ceiling = machine.total.saturating_sub(reserve);
    let room = machine.available.saturating_sub(reserve / 4);

    let limit = if reserve == 0 {
        ceiling
    } else if room >= HEADROOM {
        ceiling.min(containers.used + room)
    } else {
        // If another program has taken the rest, containers are not killed for that. A leak does not get more either.
        ceiling
            .min(containers.limit)
            .min(containers.used + HEADROOM)
    };

    // Containers from before an upgrade may already use more than the ceiling, which would kill one of them.
    (limit > containers.used && limit.abs_diff(containers.limit) >= STEP).then_some(limit)
}

/// Returns the default reserve of a machine with `total` bytes: a twentieth within bounds, and at most a third.
pub(crate) fn default_reserve(total: u64) -> u64 {
    (total / 20).clamp(RESERVE_MIN, RESERVE_MAX).min(total / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_machine_within_bounds() {
        for (total, reserve) in [(480, 160), (2048, 256), (10_240, 512), (65_536, 1024)] {
            assert_eq!(default_reserve(total << 20) >> 20, reserve);
        }
    }

    #[test]
    fn the_cache_of_zfs_counts_as_available() {
        let meminfo = "MemTotal:        2048 kB\nMemFree: 1 kB\nMemAvailable:     512 kB\n";
        let arcstats =
            "c_min          4    1024\nsize           4    4096\nl2_size        4    9\n";

        assert_eq!(parse(meminfo, "").unwrap().total, 2 << 20);
        assert_eq!(parse(meminfo, "").unwrap().available, 512 << 10);
        assert_eq!(parse(meminfo, arcstats).unwrap().available, 515 << 10);
        assert_eq!(parse("MemFree: 1 kB\n", ""), None);
    }

    #[test]
    fn the_limit_follows_what_is_available() {
        for (case, available, used, limit, reserve, want) in [
            ("an empty machine", 900, 10, 5000, 256, Some(744)),
            (
                "other programs use more than the reserve",
                500,
                10,
                744,
                256,
                Some(446),
            ),
            ("a container grows", 300, 210, 446, 256, None),
            ("a leak is about to be killed", 70, 440, 446, 256, None),
            (
                "another program takes all that is left",
                5,
                200,
                446,
                256,
                Some(264),
            ),
            ("and a container then leaks slowly", 5, 250, 264, 256, None),
            ("that program ends", 500, 200, 264, 256, Some(636)),
            (
                "containers already use more than the ceiling",
                150,
                800,
                5000,
                256,
                None,
            ),
            ("the operator reserves nothing", 100, 10, 744, 0, Some(1000)),
        ] {
            let machine = MachineMemory {
                total: 1000 << 20,
                available: available << 20,
            };
            let containers = GroupMemory {
                used: used << 20,
                limit: limit << 20,
            };
            let next = next_limit(machine, containers, reserve << 20);
            assert_eq!(next.map(|bytes| bytes >> 20), want, "{case}");
        }
    }
}

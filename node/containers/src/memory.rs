//! The memory of this machine, and the part of it that is kept from containers.

use std::{fs, io};

/// Bounds in bytes on the default reserve.
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 1 << 30;

/// Returns the memory of this machine in bytes. In an LXC container, `sysinfo` would return that of its host.
pub(crate) fn total_bytes() -> io::Result<u64> {
    parse_total(&fs::read_to_string("/proc/meminfo")?)
        .ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))
}

fn parse_total(meminfo: &str) -> Option<u64> {
    let value = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = value.strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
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
    fn the_total_is_read_in_kibibytes() {
        assert_eq!(
            parse_total("MemTotal:        2048 kB\nMemFree: 1 kB\n"),
            Some(2 << 20)
        );
        assert_eq!(parse_total("MemFree: 1 kB\n"), None);
    }
}

//! Parses the kernel's counters for the resources that a container uses. Pure. Source: Linux, `admin-guide/cgroup-v1`
//! and `cgroup-v2`.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{
    BlockIo, BlockIoStats, ContainerStats, CpuStats, CpuUsage, InterfaceStats, MemoryStats,
    PidsStats, Throttling,
};

/// A function that returns the content of a file of a cgroup; `None` if there is none.
type ReadFile<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Unit of the kernel's older counters: a hundredth of a second, independent of the kernel's timer. Source: time(7),
/// `USER_HZ`.
const TICK_NS: u64 = 10_000_000;

/// Lowest memory limit that means "no limit" in cgroup v1: the kernel rounds the largest number down to whole pages.
const UNLIMITED_MIN: u64 = 1 << 62;

/// Reads the counters of a cgroup: those of cgroup v1 if there are any, otherwise those of v2. Returns `None` if
/// neither accounts for CPU time.
pub(crate) fn stats(file: ReadFile<'_>) -> Option<ContainerStats> {
    let mut stats = parse_v1(file).or_else(|| parse_v2(file))?;
    // The word `max` means no limit.
    stats.pids_stats = PidsStats {
        current: read_number(file, "pids.current"),
        limit: read_number(file, "pids.max"),
    };
    Some(stats)
}

fn parse_v1(file: ReadFile<'_>) -> Option<ContainerStats> {
    let ticks = parse_flat_keyed(&file("cpuacct.stat")?);
    let cpu_usage = CpuUsage {
        total_usage: read_number(file, "cpuacct.usage")?,
        percpu_usage: file("cpuacct.usage_percpu").map(|text| numbers(&text)),
        usage_in_kernelmode: ticks_to_ns(counter(&ticks, "system")),
        usage_in_usermode: ticks_to_ns(counter(&ticks, "user")),
    };
    let throttling_data = throttling(&file("cpu.stat").unwrap_or_default(), "throttled_time", 1);

    let memory_stats = MemoryStats {
        usage: read_number(file, "memory.usage_in_bytes"),
        max_usage: read_number(file, "memory.max_usage_in_bytes"),
        failcnt: read_number(file, "memory.failcnt"),
        limit: read_number(file, "memory.limit_in_bytes").filter(|limit| *limit < UNLIMITED_MIN),
        stats: file("memory.stat").map(|text| parse_flat_keyed(&text)),
    };
    let disks = file("blkio.throttle.io_service_bytes_recursive")
        .or_else(|| file("blkio.throttle.io_service_bytes"))
        .map(|text| text.lines().filter_map(parse_service_bytes).collect());

    Some(ContainerStats {
        cpu_stats: CpuStats {
            cpu_usage,
            throttling_data,
            ..CpuStats::default()
        },
        memory_stats,
        blkio_stats: BlockIoStats {
            io_service_bytes_recursive: disks,
        },
        ..ContainerStats::default()
    })
}

/// Parses a line such as `8:0 Read 4096`.
fn parse_service_bytes(line: &str) -> Option<BlockIo> {
    let [disk, op, bytes] = line.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (major, minor) = device(disk)?;

    Some(BlockIo {
        major,
        minor,
        op: op.to_owned(),
        value: bytes.parse().ok()?,
    })
}

fn parse_v2(file: ReadFile<'_>) -> Option<ContainerStats> {
    let cpu_stat = file("cpu.stat")?;
    let micros = parse_flat_keyed(&cpu_stat);
    let cpu_usage = CpuUsage {
        total_usage: micros.get("usage_usec")?.saturating_mul(1000),
        percpu_usage: None,
        usage_in_kernelmode: counter(&micros, "system_usec").saturating_mul(1000),
        usage_in_usermode: counter(&micros, "user_usec").saturating_mul(1000),
    };
    let throttling_data = throttling(&cpu_stat, "throttled_usec", 1000);

    let memory_stats = MemoryStats {
        usage: read_number(file, "memory.current"),
        limit: read_number(file, "memory.max"),
        stats: file("memory.stat").map(|text| parse_flat_keyed(&text)),
        ..MemoryStats::default()
    };
    let disks = file("io.stat").map(|text| text.lines().flat_map(parse_io_stat).collect());

    Some(ContainerStats {
        cpu_stats: CpuStats {
            cpu_usage,
            throttling_data,
            ..CpuStats::default()
        },
        memory_stats,
        blkio_stats: BlockIoStats {
            io_service_bytes_recursive: disks,
        },
        ..ContainerStats::default()
    })
}

/// Parses a line such as `8:0 rbytes=4096 wbytes=0 rios=1 …`.
fn parse_io_stat(line: &str) -> Vec<BlockIo> {
    let mut parts = line.split(' ');
    let Some((major, minor)) = parts.next().and_then(device) else {
        return Vec::new();
    };

    parts
        .filter_map(|field| parse_io_field(major, minor, field))
        .collect()
}

/// Parses a field of `io.stat`, such as `rbytes=4096`. Returns `None` for all but the bytes read and written.
fn parse_io_field(major: u64, minor: u64, field: &str) -> Option<BlockIo> {
    let (name, bytes) = field.split_once('=')?;
    let op = match name {
        "rbytes" => "read",
        "wbytes" => "write",
        _ => return None,
    };

    Some(BlockIo {
        major,
        minor,
        op: op.to_owned(),
        value: bytes.parse().ok()?,
    })
}

/// Parses the throttling counters. Both cgroup versions have the same ones, except for the throttled time's unit.
fn throttling(text: &str, time_key: &str, unit_ns: u64) -> Throttling {
    let counters = parse_flat_keyed(text);
    Throttling {
        periods: counter(&counters, "nr_periods"),
        throttled_periods: counter(&counters, "nr_throttled"),
        throttled_time: counter(&counters, time_key).saturating_mul(unit_ns),
    }
}

/// Parses `/proc/stat`. Returns the elapsed time summed over all CPUs, in nanoseconds, and the number of CPUs. Guest
/// time is left out, because user time includes it. Source: proc_stat(5).
pub(crate) fn host_cpu_time(text: &str) -> (u64, usize) {
    let mut cpus = text.lines().filter_map(|line| line.strip_prefix("cpu"));
    let totals = numbers(cpus.next().unwrap_or_default());
    let ticks = totals
        .iter()
        .take(8)
        .fold(0u64, |sum, ticks| sum.saturating_add(*ticks));
    (ticks_to_ns(ticks), cpus.count())
}

/// Parses `/proc/PID/net/dev`, without the loopback interface. Source: proc_pid_net(5).
pub(crate) fn interfaces(text: &str) -> BTreeMap<String, InterfaceStats> {
    text.lines()
        .filter_map(parse_interface)
        .filter(|(name, _)| name != "lo")
        .collect()
}

fn parse_interface(line: &str) -> Option<(String, InterfaceStats)> {
    let (name, counters) = line.split_once(':')?;
    let [
        rx_bytes,
        rx_packets,
        rx_errors,
        rx_dropped,
        _,
        _,
        _,
        _,
        tx_bytes,
        tx_packets,
        tx_errors,
        tx_dropped,
        ..,
    ] = numbers(counters)[..]
    else {
        return None;
    };

    let stats = InterfaceStats {
        rx_bytes,
        rx_packets,
        rx_errors,
        rx_dropped,
        tx_bytes,
        tx_packets,
        tx_errors,
        tx_dropped,
    };
    Some((name.trim().to_owned(), stats))
}

/// Parses lines that consist of a name and a number.
fn parse_flat_keyed(text: &str) -> BTreeMap<String, u64> {
    text.lines()
        .filter_map(|line| {
            let (name, value) = line.split_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        })
        .collect()
}

/// Returns a counter of a flat-keyed file, or 0 if it is missing.
fn counter(counters: &BTreeMap<String, u64>, name: &str) -> u64 {
    counters.get(name).copied().unwrap_or(0)
}

/// Reads a file that contains a single number.
fn read_number(file: ReadFile<'_>, name: &str) -> Option<u64> {
    file(name)?.trim().parse().ok()
}

fn numbers(text: &str) -> Vec<u64> {
    text.split_whitespace()
        .filter_map(|number| number.parse().ok())
        .collect()
}

fn device(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn ticks_to_ns(ticks: u64) -> u64 {
    ticks.saturating_mul(TICK_NS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<'a>(files: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |wanted| {
            files
                .iter()
                .find(|(name, _)| *name == wanted)
                .map(|(_, text)| (*text).to_owned())
        }
    }

    /// As Linux 5.10 writes them.
    const VERSION_1: [(&str, &str); 11] = [
        ("cpuacct.usage", "2500000000\n"),
        ("cpuacct.stat", "user 200\nsystem 50\n"),
        ("cpuacct.usage_percpu", "1000000000 1500000000 \n"),
        (
            "cpu.stat",
            "nr_periods 9\nnr_throttled 2\nthrottled_time 700\n",
        ),
        ("memory.usage_in_bytes", "9000\n"),
        ("memory.max_usage_in_bytes", "12000\n"),
        ("memory.limit_in_bytes", "9223372036854771712\n"),
        ("memory.failcnt", "3\n"),
        (
            "memory.stat",
            "cache 4000\ninactive_file 1\ntotal_inactive_file 2000\n",
        ),
        ("pids.current", "4\n"),
        (
            "blkio.throttle.io_service_bytes_recursive",
            "8:0 Read 4096\n8:0 Write 1\n8:16 Read 4\n8:0 Total 4097\nTotal 4101\n",
        ),
    ];

    #[test]
    fn version_1_is_read() {
        let stats = stats(&read(&VERSION_1)).unwrap();
        let cpu_usage = CpuUsage {
            total_usage: 2_500_000_000,
            percpu_usage: Some(vec![1_000_000_000, 1_500_000_000]),
            usage_in_kernelmode: 500_000_000,
            usage_in_usermode: 2_000_000_000,
        };
        assert_eq!(stats.cpu_stats.cpu_usage, cpu_usage);
        let throttling = Throttling {
            periods: 9,
            throttled_periods: 2,
            throttled_time: 700,
        };
        assert_eq!(stats.cpu_stats.throttling_data, throttling);
        let memory = &stats.memory_stats;
        let numbers = (
            memory.usage,
            memory.max_usage,
            memory.failcnt,
            memory.limit,
            memory.used(),
        );
        assert_eq!(
            numbers,
            (Some(9000), Some(12_000), Some(3), None, Some(7000))
        );
        assert_eq!(
            stats.pids_stats,
            PidsStats {
                current: Some(4),
                limit: None
            }
        );
        assert_eq!(
            (
                stats.blkio_stats.bytes("read"),
                stats.blkio_stats.bytes("write")
            ),
            (Some(4100), Some(1))
        );
    }

    /// As Linux 6.1 writes them.
    const VERSION_2: [(&str, &str); 7] = [
        (
            "cpu.stat",
            "usage_usec 2500000\nuser_usec 2000000\nsystem_usec 500000\nnr_periods 9\nnr_throttled 2\nthrottled_usec 7\nnr_bursts 0\n",
        ),
        ("memory.current", "9000\n"),
        ("memory.max", "33554432\n"),
        ("memory.stat", "anon 4000\nfile 5000\ninactive_file 2000\n"),
        ("pids.current", "4\n"),
        ("pids.max", "50\n"),
        (
            "io.stat",
            "8:0 rbytes=4096 wbytes=1 rios=1 wios=1 dbytes=0 dios=0\n253:0 \n8:16 rbytes=4 wbytes=0 rios=1 wios=0 dbytes=0 dios=0\n",
        ),
    ];

    #[test]
    fn version_2_is_read() {
        let stats = stats(&read(&VERSION_2)).unwrap();
        let cpu_usage = CpuUsage {
            total_usage: 2_500_000_000,
            percpu_usage: None,
            usage_in_kernelmode: 500_000_000,
            usage_in_usermode: 2_000_000_000,
        };
        assert_eq!(stats.cpu_stats.cpu_usage, cpu_usage);
        let throttling = Throttling {
            periods: 9,
            throttled_periods: 2,
            throttled_time: 7000,
        };
        assert_eq!(stats.cpu_stats.throttling_data, throttling);
        let memory = &stats.memory_stats;
        assert_eq!(
            (memory.usage, memory.max_usage, memory.limit),
            (Some(9000), None, Some(32 << 20))
        );
        assert_eq!(memory.used(), Some(7000));
        assert_eq!(
            stats.pids_stats,
            PidsStats {
                current: Some(4),
                limit: Some(50)
            }
        );
        assert_eq!(
            (
                stats.blkio_stats.bytes("read"),
                stats.blkio_stats.bytes("write")
            ),
            (Some(4100), Some(1))
        );
    }

    #[test]
    fn missing_counters_are_unknown() {
        let found = stats(&read(&[("cpu.stat", "usage_usec 1\n")])).unwrap();
        assert_eq!(
            (
                found.memory_stats.used(),
                found.pids_stats.current,
                found.blkio_stats.bytes("read")
            ),
            (None, None, None)
        );
        assert_eq!(stats(&read(&[])), None);
        assert_eq!(stats(&read(&VERSION_1[1..])), None);
    }

    #[test]
    fn the_machine_and_its_interfaces_are_read() {
        let stat = "cpu  100 20 30 4000 5 6 7 8 900 0\ncpu0 1 1 1 1 1 1 1 1 0 0\ncpu1 1 1 1 1 1 1 1 1 0 0\nintr 5 6\n";
        assert_eq!(host_cpu_time(stat), (41_760_000_000, 2));
        let dev = "Inter-|   Receive  |  Transmit\n face |bytes packets|bytes packets\n    lo: 1 2 0 0 0 0 0 0 1 2 0 0 0 0 0 0\n\
            eth0:1000 10 1 2 0 0 0 0 2000 20 3 4 0 0 0 0\n";
        let found = interfaces(dev);
        assert_eq!(found.keys().collect::<Vec<_>>(), ["eth0"]);
        let eth0 = found["eth0"];
        assert_eq!(
            (
                eth0.rx_bytes,
                eth0.rx_dropped,
                eth0.tx_bytes,
                eth0.tx_errors
            ),
            (1000, 2, 2000, 3)
        );
    }
}

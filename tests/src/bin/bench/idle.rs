//! Measures memory, CPU and traffic of idle daemons.

use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};

use super::{LabArgs, Printer, five_nodes};

/// Time over which the cost is averaged.
const WINDOW: Duration = Duration::from_secs(60);

/// Time before a measurement for the effects of earlier actions to end.
pub(crate) const SETTLE: Duration = Duration::from_secs(10);

/// Clock ticks per second in `/proc/PID/stat`. Source: Linux, `USER_HZ`, 100 on all architectures that Rust's std
/// supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The CPU time of a daemon in seconds and the traffic of its node in bytes, since their start.
struct Usage {
    cpu_s: f64,
    received: f64,
    sent: f64,
}

/// The average cost of daemons over some time, with one value per node. Traffic is in kB per second.
pub(crate) struct Cost {
    rss_mb: Vec<f64>,
    /// The part of the resident memory that is no file's, so that the kernel can neither share nor drop it.
    private_mb: Vec<f64>,
    cpu_percent: Vec<f64>,
    received_kb: Vec<f64>,
    sent_kb: Vec<f64>,
}

impl Cost {
    /// Measures all nodes for the time `window`.
    pub(crate) fn of(lab: &Lab, window: Duration) -> Result<Self> {
        Self::of_each(&lab.nodes().collect::<Vec<_>>(), window)
    }

    /// Measures some nodes for the time `window`.
    pub(crate) fn of_each(nodes: &[Node<'_>], window: Duration) -> Result<Self> {
        let usages = || {
            nodes
                .iter()
                .map(|node| usage(*node))
                .collect::<Result<Vec<_>>>()
        };
        let start = Instant::now();
        let before = usages()?;
        let mut rss_mb = vec![Vec::new(); nodes.len()];
        while start.elapsed() < window {
            for (node, samples) in nodes.iter().zip(&mut rss_mb) {
                samples.push(rss_of(*node)?);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        let seconds = start.elapsed().as_secs_f64();
        let after = usages()?;
        let per_second = |part: fn(&Usage) -> f64, factor: f64| -> Vec<f64> {
            before
                .iter()
                .zip(&after)
                .map(|(before, after)| (part(after) - part(before)) / seconds * factor)
                .collect()
        };
        Ok(Self {
            rss_mb: rss_mb
                .iter()
                .map(|samples| samples.iter().sum::<f64>() / samples.len() as f64)
                .collect(),
            private_mb: nodes
                .iter()
                .map(|node| memory_of(*node, "RssAnon:"))
                .collect::<Result<_>>()?,
            cpu_percent: per_second(|usage| usage.cpu_s, 100.0),
            received_kb: per_second(|usage| usage.received, 1e-3),
            sent_kb: per_second(|usage| usage.sent, 1e-3),
        })
    }

    /// Prints all figures, with `name` as the first part of their names.
    pub(crate) fn print(&self, printer: &Printer, name: &str) {
        printer.spread(&format!("{name}-rss"), &self.rss_mb, "MB", &[]);
        printer.spread(&format!("{name}-private"), &self.private_mb, "MB", &[]);
        printer.spread(
            &format!("{name}-cpu"),
            &self.cpu_percent,
            "% of a core",
            &[],
        );
        printer.spread(&format!("{name}-received"), &self.received_kb, "kB/s", &[]);
        printer.spread(&format!("{name}-sent"), &self.sent_kb, "kB/s", &[]);
    }
}

/// Measures the daemons of five nodes with a service of ten replicas.
pub(crate) fn idle(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = five_nodes(args)?;
    lab.node(1).shoal().ok(&[
        "service",
        "create",
        "--name",
        "idle",
        "--replicas",
        "10",
        "-p",
        "8080:80",
        IMAGE,
    ])?;
    std::thread::sleep(SETTLE);
    Cost::of(&lab, WINDOW)?.print(printer, "idle");
    Ok(())
}

/// Returns the CPU time of all daemons since their start.
pub(crate) fn cpu_seconds(lab: &Lab) -> Result<f64> {
    lab.nodes().map(|node| Ok(usage(node)?.cpu_s)).sum()
}

/// Returns the CPU time of a process in seconds.
pub(crate) fn cpu_of_process(pid: i32) -> Result<f64> {
    cpu_fields(pid, 11..13)
}

/// Like [`cpu_of_process`], with the time of the children that the process has waited for.
pub(crate) fn cpu_with_children(pid: i32) -> Result<f64> {
    cpu_fields(pid, 11..15)
}

/// Adds up some of the times in `/proc/PID/stat`, counted from the field after the program's name. Source: proc(5).
fn cpu_fields(pid: i32, range: Range<usize>) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The program's name may contain spaces and parentheses, so the fields are counted from the last parenthesis.
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let ticks = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<f64>().ok())
            .unwrap_or_default()
    };
    Ok(range.map(ticks).sum::<f64>() / TICKS_PER_SECOND)
}

fn usage(node: Node<'_>) -> Result<Usage> {
    let cpu_s = cpu_of_process(node.daemon().context("a daemon ended")?)?;
    let devices = http::in_namespace(node.namespace().as_deref(), || {
        fs::read_to_string("/proc/thread-self/net/dev").context("read traffic")
    })?;
    let line = devices
        .lines()
        .find_map(|line| line.trim().strip_prefix("eth0:"))
        .context("no eth0")?;
    let counters: Vec<f64> = line
        .split_whitespace()
        .filter_map(|field| field.parse().ok())
        .collect();
    let counter = |index: usize| counters.get(index).copied().unwrap_or_default();
    Ok(Usage {
        cpu_s,
        received: counter(0),
        sent: counter(8),
    })
}

fn rss_of(node: Node<'_>) -> Result<f64> {
    memory_of(node, "VmRSS:")
}

fn memory_of(node: Node<'_>, key: &str) -> Result<f64> {
    memory_of_process(node.daemon().context("a daemon ended")?, key)
}

/// Reads a line of `/proc/PID/status`, in MB.
pub(crate) fn memory_of_process(pid: i32, key: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(key))
        .with_context(|| format!("no {key}"))?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib * 1024.0 / 1e6)
}

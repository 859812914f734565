//! Counts live nodes that are declared failed, while packets are lost or daemons are paused.
//!
//! The numbers come from the daemons' own counter `shoal_health_changes`, so even a short mistake is seen. Only the
//! state *failed* is a false alarm. *Suspect* is merely a reason to probe a node.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::network::SHOAL;
use shoal_tests::lab::{Lab, Node};
use shoal_tests::{evidence, shoal};

use super::failover::serve;
use super::{LabArgs, Printer, five_nodes, load_average};

/// Length of each pause of a daemon.
const PAUSE: Duration = Duration::from_millis(300);

/// Time between the starts of two pauses of one daemon.
const PAUSE_EVERY: Duration = Duration::from_secs(5);

/// Interval of the checks that all daemons run while packets are lost.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Time after the last fault in which its effects are still counted.
const AFTERMATH: Duration = Duration::from_secs(5);

/// Rules for nft that drop 5% of the packets that reach a node. The kernel's queue discipline for this, netem, is not
/// available everywhere.
const LOSS_RULES: &str = "table inet bench_loss { chain arriving { type filter hook prerouting priority raw; \
                          iifname \"eth0\" numgen random mod 100 < 5 counter drop; }; }";

/// The sums of all daemons' counters, and the daemons and tasks that run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Counts {
    suspect: u64,
    failed: u64,
    daemons: BTreeSet<i32>,
    tasks: BTreeSet<String>,
}

/// The kind of fault that is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// Packets are lost.
    Loss,
    /// Daemons are paused for a moment.
    Pause,
}

/// Injects faults into a cluster of five nodes for `length`, and prints the alarms.
pub(crate) fn false_alarms(
    printer: &Printer,
    args: &LabArgs,
    what: Disturbance,
    length: Duration,
) -> Result<()> {
    let lab = five_nodes(args)?;
    serve(&lab)?;
    match what {
        Disturbance::Loss => watch(printer, &lab, "loss", || lose_packets(&lab, length)),
        Disturbance::Pause => watch(printer, &lab, "pause", || pause_daemons(&lab, length)),
    }
}

/// Counts alarms and replaced tasks while `disturb` runs. It has to return the number of injected faults.
fn watch(
    printer: &Printer,
    lab: &Lab,
    name: &str,
    disturb: impl FnOnce() -> Result<u64>,
) -> Result<()> {
    let before = counts(lab)?;
    let started = Instant::now();
    let load = load_average();
    let faults = usize::try_from(disturb()?)?;
    std::thread::sleep(AFTERMATH);
    let after = counts(lab)?;
    ensure!(before.daemons == after.daemons, "a daemon ended");
    eprintln!(
        "{name}: {faults} faults in {:.0} s (load {load}, then {})",
        started.elapsed().as_secs_f64(),
        load_average()
    );
    let count = |part: &str, value: f64| {
        printer.figure(
            &format!("false-alarms-{name}-{part}"),
            value,
            "",
            faults,
            None,
        )
    };
    count("suspicions", (after.suspect - before.suspect) as f64);
    count("verdicts", (after.failed - before.failed) as f64);
    count(
        "replaced",
        after.tasks.difference(&before.tasks).count() as f64,
    );
    Ok(())
}

/// Drops packets on all nodes for `length`. Returns the number of dropped packets.
fn lose_packets(lab: &Lab, length: Duration) -> Result<u64> {
    lab.nodes()
        .try_for_each(|node| nft(node, &[LOSS_RULES]).map(|_| ()))?;
    let deadline = Instant::now() + length;
    while Instant::now() < deadline {
        std::thread::sleep(LOOK_EVERY);
        ensure!(lab.running().count() == lab.config.nodes, "a daemon ended");
    }
    let mut lost = 0;
    for node in lab.nodes() {
        let rules = nft(node, &["list table inet bench_loss"])?;
        let mut words = rules
            .split_whitespace()
            .skip_while(|word| *word != "packets")
            .skip(1);
        lost += words
            .next()
            .and_then(|count| count.parse::<u64>().ok())
            .context("no counter in the rules")?;
        nft(node, &["delete table inet bench_loss"])?;
    }
    Ok(lost)
}

fn nft(node: Node<'_>, arguments: &[&str]) -> Result<String> {
    const LIMIT: Duration = Duration::from_secs(10);
    let namespace = SHOAL
        .path(node.index)
        .context("the node has no namespace")?;
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", namespace.display()))
        .args(["--", "nft"])
        .args(arguments);
    shoal::run(command, LIMIT)?
        .success()
        .with_context(|| format!("nft {}", arguments.join(" ")))
}

/// Pauses each daemon once per period, alternately one after the other and all at once. Returns the number of pauses.
fn pause_daemons(lab: &Lab, length: Duration) -> Result<u64> {
    let start = Instant::now();
    let step = PAUSE_EVERY / u32::try_from(lab.config.nodes)?;
    let mut pauses = 0;
    for period in 0.. {
        let begin = start + PAUSE_EVERY * period;
        if begin.duration_since(start) >= length {
            break;
        }
        let nodes: Vec<Node<'_>> = lab.nodes().collect();
        let together = if period % 2 == 0 { 1 } else { nodes.len() };
        for (turn, group) in (0..).zip(nodes.chunks(together)) {
            sleep_until(begin + step * turn);
            group.iter().try_for_each(|node| node.pause())?;
            std::thread::sleep(PAUSE);
            group.iter().try_for_each(|node| node.resume())?;
            pauses += group.len() as u64;
        }
    }
    Ok(pauses)
}

fn sleep_until(at: Instant) {
    std::thread::sleep(at.saturating_duration_since(Instant::now()));
}

fn counts(lab: &Lab) -> Result<Counts> {
    let mut counts = Counts {
        suspect: 0,
        failed: 0,
        daemons: BTreeSet::new(),
        tasks: BTreeSet::new(),
    };
    for node in lab.nodes() {
        counts.daemons.insert(
            node.daemon()
                .with_context(|| format!("daemon {} ended", node.index))?,
        );
        let changes = |health: &str| {
            node.metric(&format!(
                "shoal_health_changes_total{{health=\"{health}\"}}"
            ))
        };
        // Each daemon has marked the others as alive at least once. If that is missing, the counter itself is.
        ensure!(
            changes("alive")? > 0,
            "node {} does not count changes of health",
            node.index
        );
        counts.suspect += changes("suspect")?;
        counts.failed += changes("failed")?;
    }
    counts.tasks = evidence::containers(lab).into_values().flatten().collect();
    Ok(counts)
}

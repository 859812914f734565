//! Runs one fault from its start until the cluster has recovered, and measures what it costs.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;

use super::cluster::{Cluster, NODES, STATUS_INTERVAL};
use super::fault::{Course, Fault};
use super::inject::Injector;
use super::row::{Outage, Row};
use super::visitor::Request;
use super::{containers, interrupt, lists};

/// Time after which a lasting fault is healed, even if the site does not serve.
const HOLD_MAX: Duration = Duration::from_secs(100);

/// Least duration of a permanent fault, so that requests from before it do not pass for a recovery.
const HOLD_MIN: Duration = Duration::from_secs(20);

/// Time that `status` gets to name a fault, and that a degraded node gets to cause a promotion.
const REACTION: Duration = Duration::from_secs(60);

/// Interval at which the containers are listed. A gap in a slot that is shorter than this may be missed.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// What was seen while a fault lasted.
struct Observation {
    is_named: Option<bool>,
    are_pages_down: bool,
    are_writes_down: bool,
}

/// Causes `fault` at node `victim`, heals it, and waits for the cluster to recover.
pub(super) fn run(cluster: &Cluster, fault: Fault, victim: usize) -> Result<Row> {
    let visitor = &cluster.visitor;
    visitor.move_to(victim % NODES + 1);
    let primary = cluster.database_node()?;
    let lost_before = visitor.lost_rows().unwrap_or_default();
    let killed = &Mutex::default();
    let start = Instant::now();

    thread::scope(|scope| {
        let (watching, watch_end) = mpsc::channel();
        let watcher = scope.spawn(move || count_stops(cluster, killed, &watch_end));
        let (comparing, comparison_end) = mpsc::channel();
        let comparer = scope.spawn(move || lists::compare(cluster, &comparison_end));

        let seen = hold(cluster, fault, victim, killed)?;
        let repaired = Instant::now();
        let recovery = cluster.wait_healthy();
        interrupt::check()?;
        if let Err(error) = &recovery {
            eprintln!("after {fault} at n{victim}: {error:#}");
        }
        drop((watching, comparing));
        let comparison = comparer
            .join()
            .map_err(|_| anyhow!("the comparison panicked"))?;
        let last_problem = comparison.last_problem.unwrap_or(repaired);

        let outage = |request, was_down| Outage {
            seconds: visitor.outage(request, start).as_secs_f64(),
            is_lower_bound: was_down || !visitor.is_steady(request),
        };
        let lost = visitor.lost_rows().ok();
        Ok(Row {
            fault,
            node: victim,
            pages: outage(Request::Page, seen.are_pages_down),
            writes: outage(Request::Write, seen.are_writes_down),
            rows_lost: lost.map(|lost| lost.difference(&lost_before).count()),
            healthy_stopped: watcher
                .join()
                .map_err(|_| anyhow!("the watcher panicked"))?,
            is_promoted: cluster.database_node().is_ok_and(|node| node != primary),
            is_named: seen.is_named,
            lists_differed_seconds: comparison.longest_difference.as_secs_f64(),
            problems_ended_seconds: last_problem
                .saturating_duration_since(repaired)
                .as_secs_f64(),
            has_problem_left: comparison.has_problem_left,
            serves_afterwards: recovery.is_ok() || visitor.is_served(),
            is_healthy_afterwards: recovery.is_ok(),
        })
    })
}

/// Counts the healthy containers that are stopped, until the sender of `end` is dropped.
fn count_stops(cluster: &Cluster, killed: &Mutex<Vec<i32>>, end: &Receiver<()>) -> usize {
    let mut stopped = 0;
    let mut before = containers::serving(&cluster.node_ids);
    while end.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let after = containers::serving(&cluster.node_ids);
        stopped += containers::count_stopped(&before, &after, &killed.lock());
        before = after;
    }
    stopped
}

/// Causes the fault in another thread and observes it. The fault is healed when this returns, also with an error.
fn hold(
    cluster: &Cluster,
    fault: Fault,
    victim: usize,
    killed: &Mutex<Vec<i32>>,
) -> Result<Observation> {
    let known = problems(cluster, fault);
    thread::scope(|scope| {
        let (holding, release) = mpsc::channel();
        let node = cluster.lab.node(victim);
        let injector = Injector {
            cluster,
            node,
            release,
            killed,
        };
        let injection = scope.spawn(move || injector.run(fault));

        let seen = observe(cluster, fault, victim, &known, || injection.is_finished());
        drop(holding);
        let healed = injection.join().map_err(|_| anyhow!("{fault} panicked"))?;
        seen.and_then(|seen| healed.map(|()| seen))
    })
}

/// Polls `status` until the fault has lasted long enough. The `known` problems are older than the fault.
fn observe(
    cluster: &Cluster,
    fault: Fault,
    victim: usize,
    known: &[String],
    has_ended: impl Fn() -> bool,
) -> Result<Observation> {
    let start = Instant::now();
    let mut reported = Vec::new();
    loop {
        thread::sleep(STATUS_INTERVAL);
        interrupt::check()?;
        reported.extend(
            problems(cluster, fault)
                .into_iter()
                .filter(|problem| !known.contains(problem)),
        );
        let is_named = fault.is_named(victim, &reported);

        let elapsed = start.elapsed();
        let is_served = cluster.visitor.is_served();
        let is_enough = match fault.course() {
            Course::Transient => false,
            Course::Permanent if is_named == Some(true) => is_served && elapsed >= HOLD_MIN,
            Course::Permanent | Course::Degraded => is_served && elapsed >= REACTION,
        };
        let is_cut_short = fault.course() != Course::Transient && elapsed >= HOLD_MAX;
        if is_enough || is_cut_short || has_ended() {
            return Ok(Observation {
                is_named,
                are_pages_down: is_cut_short && !cluster.visitor.is_steady(Request::Page),
                are_writes_down: is_cut_short && !cluster.visitor.is_steady(Request::Write),
            });
        }
    }
}

/// Returns the problems that `status` shows, or none if it fails.
fn problems(cluster: &Cluster, fault: Fault) -> Vec<String> {
    let status = cluster.status().unwrap_or_default();
    // Notes name nodes for many reasons, so they count only for faults that deserve no warning.
    if matches!(fault, Fault::PacketLoss | Fault::Reboot) {
        [status.warnings, status.notes].concat()
    } else {
        status.warnings
    }
}

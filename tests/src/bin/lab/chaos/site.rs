//! `scripts/chaos site`: causes the faults of real machines under a website, and reports what each costs a visitor.
//!
//! The run has its own network and mount namespaces, so it does not disturb other test clusters. Outages are reported
//! and never judged; [`row::Row::check`] has the behaviours that are required.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use shoal_tests::faults::RunArgs;
use shoal_tests::isolation::isolate_network;
use shoal_tests::wait::parse_duration;

use super::report::Report;
use cluster::{Cluster, NODES};
use fault::Fault;
use row::Row;

mod cluster;
mod containers;
mod disk;
mod fault;
mod inject;
mod interrupt;
mod lists;
mod row;
mod table;
mod trial;
mod visitor;

const INTRODUCTION: &str = "Three peers run a website with three replicas, and its database with a standby copy.
A visitor requests pages and writes rows throughout. An outage is the time for which those requests failed.
";

const DEFAULT_START_TIME: Duration = Duration::from_secs(20);

/// Flags of the kind `site`.
#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Options of the kind 'site'")]
pub(super) struct SiteArgs {
    /// Fault to cause at the database's node; repeatable (default: all, in this order)
    #[arg(long = "fault", value_enum, value_name = "NAME")]
    faults: Vec<Fault>,
    /// Draw faults and their nodes at random, according to --for and --seed
    #[arg(long)]
    random: bool,
    /// Time until a replica of the web service listens (default: 20s)
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    start_time: Option<Duration>,
    /// Write the table to this Markdown file, between its 'chaos table' and 'end of chaos table' comments
    #[arg(long, value_name = "FILE")]
    table: Option<PathBuf>,
    /// Append the daemons' logs to files in this directory
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

impl SiteArgs {
    fn faults(&self) -> &[Fault] {
        if self.faults.is_empty() {
            Fault::value_variants()
        } else {
            &self.faults
        }
    }

    fn start_cluster(&self, dir: &Path) -> Result<Cluster> {
        let start_time = self.start_time.unwrap_or(DEFAULT_START_TIME);
        Cluster::start(dir, start_time, self.logs.clone())
    }
}

/// Prints a row for each fault, and records what it has checked.
pub(super) fn run(
    dir: &Path,
    args: &SiteArgs,
    run: &RunArgs,
    is_json: bool,
    report: &mut Report,
) -> Result<()> {
    if let Some(page) = &args.table {
        table::check_markers(page)?;
    }
    interrupt::catch_signals();
    isolate_network()?;

    report.explain(INTRODUCTION);
    report.explain(&table::header());
    let print = |row: &Row| {
        if is_json {
            println!("{}", serde_json::json!(row));
        } else {
            println!("{}", table::line(row));
        }
    };
    let rows = if args.random {
        run_at_random(dir, args, run, print)?
    } else {
        run_in_order(dir, args, print)?
    };

    if let Some(page) = &args.table {
        table::write(page, &rows)?;
    }
    for row in &rows {
        row.check(report);
    }

    let lost: usize = rows.iter().filter_map(|row| row.rows_lost).sum();
    report.explain(&format!(
        "\n{lost} acknowledged rows were lost. A failover to a standby copy may lose those of its last interval."
    ));
    Ok(())
}

/// Causes each fault at the database's node.
fn run_in_order(dir: &Path, args: &SiteArgs, print: impl Fn(&Row)) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut reusable = None;
    for fault in args.faults() {
        let cluster = match reusable.take() {
            Some(cluster) => cluster,
            None => args.start_cluster(dir)?,
        };
        let row = trial::run(&cluster, *fault, cluster.database_node()?)?;
        print(&row);

        // Replicas do not return to a healed node, and a fault would cost less at a node without one.
        if row.is_healthy_afterwards
            && !row.has_problem_left
            && cluster.runs_web_replica(cluster.database_node()?)
        {
            reusable = Some(cluster);
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Causes faults at any node of one cluster, until the time is over or the site stays down.
fn run_at_random(
    dir: &Path,
    args: &SiteArgs,
    run: &RunArgs,
    print: impl Fn(&Row),
) -> Result<Vec<Row>> {
    let cluster = args.start_cluster(dir)?;
    let mut rng = StdRng::seed_from_u64(run.seed);
    let start = Instant::now();

    let mut rows: Vec<Row> = Vec::new();
    while start.elapsed() < run.duration && rows.iter().all(|row| row.serves_afterwards) {
        let fault = args.faults().choose(&mut rng).context("no fault")?;
        let row = trial::run(&cluster, *fault, rng.random_range(1..=NODES))?;
        print(&row);
        rows.push(row);
    }
    Ok(rows)
}

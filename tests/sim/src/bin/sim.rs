//! Replays seeds of the simulated cluster and prints the violations. See `scripts/sim --help`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use shoal_control::topology::MESH_LIMIT_DEFAULT;
use shoal_protocol::Level;
use shoal_sim::rivals::{Mix, run};
use shoal_sim::{Counts, Options, clocks, cuts, operator, outage, peers, storm, trace, upgrades};

/// Upper bound on the seeds that are printed for each kind of violation.
const SEEDS_NAMED_MAX: usize = 12;

/// Replay seeds of the simulated cluster
#[derive(Debug, Parser)]
#[command(name = "scripts/sim")]
struct Args {
    /// First seed
    seed: u64,
    /// Last seed; by default only the first one is run
    last: Option<u64>,
    /// Continue with further seeds for this many seconds
    #[arg(long, conflicts_with = "last")]
    seconds: Option<u64>,
    /// The workload and the faults of the simulated cluster
    #[arg(long, value_enum, default_value_t = Scenario::Rivals)]
    scenario: Scenario,
    /// Number of nodes; by default it depends on the seed
    #[arg(long)]
    nodes: Option<usize>,
    /// Vary the number of nodes from --nodes up to this one, with more small clusters than large ones
    #[arg(long, requires = "nodes", value_name = "NODES")]
    up_to: Option<usize>,
    /// Number of nodes up to which all are linked
    #[arg(long, default_value_t = MESH_LIMIT_DEFAULT, value_name = "NODES")]
    mesh_limit: usize,
    /// Duration of the faults in simulated seconds
    #[arg(long, default_value_t = 40)]
    storm: u64,
    /// Print what happens and what the nodes log: `info` for the faults and the answers, `debug` for each decision
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Scenario {
    /// Clients compete for the same objects while all kinds of faults occur
    Rivals,
    /// A minority is cut off for a while, without any other fault
    Cuts,
    /// Clocks are wrong by up to 30 years while nodes restart and keys are replaced
    Clocks,
    /// A random operator works with a database's services, volumes and nodes while machines fail
    Operator,
    /// A tenth of the nodes lose their power at once
    Outage,
    /// Peers, or one manager and its workers, lose any node and then their quorum
    Peers,
    /// Services are created and removed while nodes and links fail
    Storm,
    /// Nodes are upgraded and set back in any order, without any other fault
    Upgrades,
}

impl Args {
    /// Returns the options of a seed, whose cluster has `usual` nodes unless the command line says otherwise.
    fn options(&self, seed: u64, usual: u64) -> Options {
        let least = self.nodes.unwrap_or(usual as usize) as f64;
        // The inverse of the size is spread evenly, because the time of a run grows with its square.
        let most = self.up_to.map_or(least, |most| most as f64);
        let part = (seed % 100) as f64 / 99.0;
        let nodes = (1.0 / ((1.0 - part) / least + part / most)).round() as usize;
        Options {
            mesh_limit: self.mesh_limit,
            ..Options::new(seed, nodes)
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if let Some(filter) = &args.log {
        trace::enable(filter)?;
    }
    let started = Instant::now();
    let is_wanted = |seed: &u64| match args.seconds {
        Some(seconds) => *seed == args.seed || started.elapsed().as_secs() < seconds,
        None => *seed <= args.last.unwrap_or(args.seed),
    };
    let mut seeds = 0;
    let mix = Mix {
        storm: args.storm,
        ..Mix::all()
    };
    let mut found: BTreeMap<&str, Vec<(u64, String)>> = BTreeMap::new();
    let mut counts = Counts::default();
    let mut answers = [0; 4];
    let mut simulated = Duration::ZERO;
    for seed in (args.seed..=u64::MAX).take_while(is_wanted) {
        seeds += 1;
        let violations = match args.scenario {
            Scenario::Cuts => cuts::run(seed),
            Scenario::Operator => operator::run(seed, Level::CURRENT),
            Scenario::Upgrades => upgrades::run_with(args.options(seed, 3 + seed % 4)).violations,
            Scenario::Outage => outage::run(args.options(seed, 40)),
            Scenario::Peers => peers::run(args.options(seed, 2 + seed / 2 % 7)),
            Scenario::Clocks => {
                let outcome = clocks::run(seed);
                counts += outcome.counts;
                simulated = simulated.max(outcome.whole_after);
                outcome.violations
            }
            Scenario::Storm => {
                let report = storm::run(args.options(seed, 3 + seed % 7));
                counts += report.counts;
                report
                    .violations
                    .into_iter()
                    .map(|text| ("storm", text))
                    .collect()
            }
            Scenario::Rivals => {
                let outcome = run(args.options(seed, 3 + seed % 5), mix);
                counts += outcome.counts;
                simulated += outcome.simulated;
                answers
                    .iter_mut()
                    .zip(outcome.answers)
                    .for_each(|(sum, count)| *sum += count);
                outcome.violations
            }
        };
        violations
            .into_iter()
            .for_each(|(kind, text)| found.entry(kind).or_default().push((seed, text)));
    }
    match args.scenario {
        Scenario::Cuts => println!("{seeds} seeds, with a cut in each"),
        Scenario::Operator => println!(
            "{seeds} seeds, with {} commands in each",
            operator::COMMANDS
        ),
        Scenario::Outage => println!("{seeds} seeds, with an outage in each"),
        Scenario::Peers => println!("{seeds} seeds, with losses and partitions in each"),
        Scenario::Upgrades => println!("{seeds} seeds, with an upgrade in each"),
        Scenario::Clocks => {
            println!("{seeds} seeds, whole after {simulated:?} at most, {counts:?}")
        }
        Scenario::Storm => println!("{seeds} seeds, {counts:?}"),
        Scenario::Rivals => {
            let [done, denied, refused, unsure] = answers;
            println!(
                "{seeds} seeds, {:.1} simulated hours, {counts:?}",
                simulated.as_secs_f64() / 3600.0
            );
            println!("writes: {done} done, {denied} denied, {refused} refused, {unsure} unsure");
        }
    }
    for (kind, seen) in &found {
        let mut seeds: Vec<u64> = seen.iter().map(|(seed, _)| *seed).collect();
        seeds.dedup();
        println!(
            "{kind}: {} times, seeds {:?}",
            seen.len(),
            &seeds[..seeds.len().min(SEEDS_NAMED_MAX)]
        );
        seen.iter()
            .take(3)
            .for_each(|(seed, text)| println!("  {seed}: {text}"));
    }
    Ok(if found.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

//! Replays seeds of the simulated cluster and prints the violations. See `scripts/sim --help`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use shoal_control::membership::topology::MESH_LIMIT_DEFAULT;
use shoal_sim::{Bug, Coverage, Invariant, Options, Scenario, Violation, trace};

/// Upper bound on the seeds that are printed for each kind of violation.
const SEEDS_NAMED_MAX: usize = 12;

/// Upper bound on the violations of each invariant that are printed in full.
const EXAMPLES_MAX: usize = 3;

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
    /// A bug to plant in the releases of the combined scenario
    #[arg(long, value_enum)]
    bug: Option<Bug>,
    /// Print what happens and what the nodes log: `info` for the faults and the responses, `debug` for each decision
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
}

impl Args {
    /// Returns the scenario's options for a seed, with those of the command line.
    fn options(&self, seed: u64) -> Options {
        let defaults = self.scenario.options(seed);

        // The inverse of the size is spread evenly, because the time of a run grows with its square.
        let least = self.nodes.unwrap_or(defaults.nodes) as f64;
        let most = self.up_to.map_or(least, |most| most as f64);
        let part = (seed % 100) as f64 / 99.0;
        Options {
            nodes: (1.0 / ((1.0 - part) / least + part / most)).round() as usize,
            bug: self.bug,
            mesh_limit: self.mesh_limit,
            fault_period: Duration::from_secs(self.storm),
            ..defaults
        }
    }

    fn is_last(&self, seed: u64, elapsed: Duration) -> bool {
        match self.seconds {
            Some(seconds) => elapsed.as_secs() >= seconds,
            None => seed >= self.last.unwrap_or(self.seed),
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if let Some(filter) = &args.log {
        trace::enable(filter)?;
    }

    let started = Instant::now();
    let mut coverage = Coverage::default();
    let mut found: BTreeMap<Invariant, BTreeMap<u64, Violation>> = BTreeMap::new();
    for seed in args.seed..=u64::MAX {
        let report = args.scenario.run(args.options(seed));
        coverage.merge(&report.coverage);
        for violation in report.violations {
            let by_seed = found.entry(violation.invariant).or_default();
            by_seed.entry(seed).or_insert(violation);
        }

        if args.is_last(seed, started.elapsed()) {
            println!("{}, seeds {} to {seed}:", args.scenario, args.seed);
            break;
        }
    }

    print!("{coverage}");
    for situation in coverage.missing(args.scenario.required()) {
        println!("    never {situation:?}");
    }
    for (invariant, by_seed) in &found {
        print_violations(*invariant, by_seed);
    }

    Ok(if found.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn print_violations(invariant: Invariant, by_seed: &BTreeMap<u64, Violation>) {
    let first = Vec::from_iter(by_seed.keys().take(SEEDS_NAMED_MAX));
    println!(
        "{} seeds violate {invariant:?}, such as {first:?}",
        by_seed.len()
    );
    for (seed, violation) in by_seed.iter().take(EXAMPLES_MAX) {
        println!("  {seed}: {violation}");
    }
}

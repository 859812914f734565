//! Runs many seeds of a scenario as one test.

use std::ops::Range;

use shoal_sim::{Coverage, Options, Report, Scenario, Situation};

/// Returns the seed that `SHOAL_SEED` names.
pub fn replayed_seed() -> Option<u64> {
    std::env::var("SHOAL_SEED").ok()?.parse().ok()
}

/// Runs these seeds with the scenario's default options, or only the seed that is replayed.
pub fn run_seeds(scenario: Scenario, seeds: Range<u64>) {
    let seeds = replayed_seed().map_or(seeds, |seed| seed..seed + 1);
    run_all(scenario, seeds.map(|seed| scenario.options(seed)));
}

/// Fails if a run violates an invariant, or if all runs together miss a situation that the scenario is about.
pub fn run_all(scenario: Scenario, runs: impl IntoIterator<Item = Options>) {
    let mut coverage = Coverage::default();
    for options in runs {
        coverage.merge(&run_one(scenario, options).coverage);
    }
    assert_covered(&coverage, scenario.required());
}

/// Fails if the run violates an invariant.
pub fn run_one(scenario: Scenario, options: Options) -> Report {
    let report = scenario.run(options);
    let Options {
        seed,
        nodes,
        mesh_limit,
        ..
    } = options;
    assert!(
        report.violations.is_empty(),
        "{:#?}\nreplay: scripts/sim {seed} --scenario {scenario} --nodes {nodes} --mesh-limit {mesh_limit} --log info",
        report.violations
    );
    report
}

/// Prints the counts of a suite, and fails if a required one is zero. A single replayed seed need not cover all.
pub fn assert_covered(coverage: &Coverage, required: &[Situation]) {
    print!("{coverage}");
    let missing = coverage.missing(required);
    assert!(
        missing.is_empty() || replayed_seed().is_some(),
        "{missing:?} never occurred, so the checks about that prove nothing"
    );
}

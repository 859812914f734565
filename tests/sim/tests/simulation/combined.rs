//! Fixed seeds of the combined scenario, and the bugs that it is known to find.

use shoal_sim::{Coverage, Invariant, Scenario};

use crate::suite::{assert_covered, replayed_seed};

/// Bugs that are not fixed yet, each with a seed that shows it. docs/reliability.md describes them.
const KNOWN_BUGS: [(Invariant, u64); 1] = [(Invariant::RestoreIsKept, 319)];

#[test]
fn releases_and_restores_report_true_results_whatever_fails() {
    let mut coverage = Coverage::default();
    for seed in replayed_seed().map_or(0..30, |seed| seed..seed + 1) {
        coverage.merge(&run(seed));
    }
    assert_covered(&coverage, Scenario::Combined.required());
}

#[test]
fn each_known_bug_still_shows_in_its_seed() {
    for (invariant, seed) in KNOWN_BUGS {
        let report = Scenario::Combined.run(Scenario::Combined.options(seed));
        assert!(
            report.violates(invariant),
            "remove {invariant:?} from the list if it is fixed, or find another seed"
        );
    }
}

/// Fails for any violation but those of the known bugs.
fn run(seed: u64) -> Coverage {
    let mut report = Scenario::Combined.run(Scenario::Combined.options(seed));
    report.violations.retain(|violation| {
        KNOWN_BUGS
            .iter()
            .all(|(known, _)| *known != violation.invariant)
    });

    assert_eq!(
        report.violations,
        [],
        "replay: scripts/sim {seed} --scenario combined --log info"
    );
    report.coverage
}

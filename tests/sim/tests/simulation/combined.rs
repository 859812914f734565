//! Fixed seeds of the combined scenario.

use shoal_sim::{Coverage, Scenario};

use crate::suite::{assert_covered, replayed_seed};

#[test]
fn releases_and_restores_report_true_results_whatever_fails() {
    let mut coverage = Coverage::default();
    for seed in replayed_seed().map_or(0..15, |seed| seed..seed + 1) {
        let report = Scenario::Combined.run(Scenario::Combined.options(seed));

        assert_eq!(
            report.violations,
            [],
            "replay: scripts/sim {seed} --scenario combined --log info"
        );
        coverage.merge(&report.coverage);
    }
    assert_covered(&coverage, Scenario::Combined.required());
}

#[test]
fn a_release_ends_whole_whoever_dies_after_whichever_step() {
    let mut coverage = Coverage::default();
    // Each kind of release and each victim once. `scripts/sim 0 15 --scenario interruptions` runs all combinations.
    for seed in replayed_seed().map_or(vec![0, 5, 11, 14], |seed| vec![seed]) {
        let report = Scenario::Interruptions.run(Scenario::Interruptions.options(seed));

        assert_eq!(
            report.violations,
            [],
            "replay: scripts/sim {seed} --scenario interruptions --log info"
        );
        coverage.merge(&report.coverage);
    }
    assert_covered(&coverage, Scenario::Interruptions.required());
}

#[test]
fn a_stack_ends_on_one_version_whatever_two_clients_do() {
    let mut coverage = Coverage::default();
    for seed in replayed_seed().map_or(0..14, |seed| seed..seed + 1) {
        let report = Scenario::Stacks.run(Scenario::Stacks.options(seed));

        assert_eq!(
            report.violations,
            [],
            "replay: scripts/sim {seed} --scenario stacks --log info"
        );
        coverage.merge(&report.coverage);
    }
    assert_covered(&coverage, Scenario::Stacks.required());
}

#[test]
fn the_version_that_last_served_need_not_listen_as_a_failed_one_did() {
    let report = Scenario::Stacks.run(Scenario::Stacks.options(421));
    assert_eq!(
        report.violations,
        [],
        "replay: scripts/sim 421 --scenario stacks --log info"
    );
}

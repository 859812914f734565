//! Turns a safety rule off, and expects a scenario to notice.

use shoal_control::faults::{Fault, Faults};
use shoal_sim::{Bug, Invariant, Options, Scenario};

use crate::suite::replayed_seed;

/// Number of seeds within which a missing rule has to show.
const SEEDS: u64 = 260;

/// Fails unless some seed violates the invariant. Other violations are ignored, as a missing rule can do harm in several
/// ways.
fn assert_detected(scenario: Scenario, invariant: Invariant, plant: impl Fn(&mut Options)) {
    assert_detected_from(0, scenario, invariant, plant);
}

/// The same for a bug in a release. Its runs are long, so the search begins at a seed that has shown it before.
fn assert_bug_detected(bug: Bug, invariant: Invariant, first: u64) {
    assert_detected_from(first, Scenario::Combined, invariant, |options| {
        options.bug = Some(bug)
    });
}

/// The same for a bug in what several commands do to one stack.
fn assert_stack_bug_detected(bug: Bug, invariant: Invariant, first: u64) {
    assert_detected_from(first, Scenario::Stacks, invariant, |options| {
        options.bug = Some(bug)
    });
}

fn assert_detected_from(
    first: u64,
    scenario: Scenario,
    invariant: Invariant,
    plant: impl Fn(&mut Options),
) {
    for seed in replayed_seed().into_iter().chain(first..first + SEEDS) {
        let mut options = scenario.options(seed);
        plant(&mut options);
        if scenario.run(options).violates(invariant) {
            println!("seed {seed} violates {invariant:?}");
            return;
        }
    }
    panic!("no seed of {scenario} violates {invariant:?}");
}

#[test]
fn a_refused_write_that_takes_effect_is_detected() {
    assert_detected(
        Scenario::Rivals,
        Invariant::RefusedWriteNeverHappens,
        |options| {
            options.faults = Faults::new(&[Fault::RefuseStartedWrites]);
        },
    );
}

#[test]
fn states_that_diverge_without_anti_entropy_are_detected() {
    assert_detected(Scenario::Storm, Invariant::Converges, |options| {
        options.faults = Faults::new(&[Fault::NoRepair]);
    });
}

#[test]
fn a_database_that_starts_empty_is_detected() {
    assert_detected(
        Scenario::Operator,
        Invariant::NoStartOnEmptyVolume,
        |options| {
            options.bug = Some(Bug::VolumesAreUnknown);
        },
    );
}

#[test]
fn pruned_data_is_detected() {
    assert_detected(Scenario::Operator, Invariant::PruneKeepsData, |options| {
        options.bug = Some(Bug::PruneIgnoresServices);
    });
}

#[test]
fn a_failover_without_fencing_is_detected() {
    assert_detected(
        Scenario::Failovers,
        Invariant::FormerPrimaryIsFenced,
        |options| {
            options.bug = Some(Bug::WatchdogSleeps);
        },
    );
}

#[test]
fn a_rollback_that_breaks_the_site_and_succeeds_is_detected() {
    assert_bug_detected(
        Bug::RollbackSkipsOtherRoutes,
        Invariant::BadReleaseFails,
        36,
    );
}

#[test]
fn a_bad_backend_that_outlasts_a_slow_worker_is_detected() {
    assert_bug_detected(Bug::VerdictWaitsForWorker, Invariant::VisitorsAreServed, 60);
}

#[test]
fn a_migration_that_starts_twice_is_detected() {
    assert_bug_detected(Bug::MigrationIsMoved, Invariant::MigrationRunsOnce, 3);
}

#[test]
fn a_migration_without_its_database_is_detected() {
    assert_bug_detected(
        Bug::StaleReportIsTrusted,
        Invariant::DependenciesComeFirst,
        2,
    );
}

#[test]
fn an_old_task_that_stops_for_an_unproven_one_is_detected() {
    assert_bug_detected(Bug::OldTaskStopsEarly, Invariant::VisitorsAreServed, 24);
}

#[test]
fn an_inherited_service_that_nobody_judges_is_detected() {
    assert_stack_bug_detected(Bug::SuccessorJudgesOnlyItsOwn, Invariant::StackIsWhole, 7);
}

#[test]
fn an_inherited_service_that_is_not_undone_is_detected() {
    assert_stack_bug_detected(Bug::SuccessorUndoesOnlyItsOwn, Invariant::StackIsWhole, 1);
}

#[test]
fn a_partial_deployment_that_drops_the_steps_of_another_is_detected() {
    assert_stack_bug_detected(Bug::RemainingStepsAreDropped, Invariant::StackIsWhole, 41);
}

#[test]
fn a_submission_of_an_outdated_plan_is_detected() {
    assert_stack_bug_detected(Bug::OutdatedPlanIsAccepted, Invariant::StackIsWhole, 13);
}

#[test]
fn a_killed_deployment_that_the_history_lacks_is_detected() {
    assert_stack_bug_detected(
        Bug::BeginningIsNotStored,
        Invariant::UnsubmittedChangesNothing,
        0,
    );
}

#[test]
#[ignore = "searches for minutes"]
fn a_lease_that_a_restarted_voter_grants_twice_is_detected() {
    // A voter that doubts its disk waits for others, which hides the fault in most runs.
    let faults = Faults::new(&[
        Fault::ForgetGrantsOnRestart,
        Fault::NoRestartWait,
        Fault::NoRollbackDetection,
    ]);
    assert_detected(Scenario::Storm, Invariant::OneLeaseHolder, |options| {
        options.faults = faults
    });
}

//! Fixed seeds of the randomised scenarios. `scripts/test seeds` tries new ones.

use shoal_sim::Scenario;

use crate::suite::run_seeds;

#[test]
fn a_cluster_converges_after_random_faults() {
    run_seeds(Scenario::Storm, 0..120);
}

#[test]
fn competing_clients_get_true_responses() {
    run_seeds(Scenario::Rivals, 0..40);
}

#[test]
fn a_partition_restarts_no_task_of_the_majority() {
    run_seeds(Scenario::Cuts, 0..10);
}

#[test]
fn upgrades_in_any_order_restart_nothing() {
    run_seeds(Scenario::Upgrades, 0..30);
}

#[test]
fn a_cluster_recovers_soon_after_its_clocks_are_corrected() {
    run_seeds(Scenario::Clocks, 0..100);
}

#[test]
fn no_command_loses_data_and_the_advice_brings_the_database_back() {
    run_seeds(Scenario::Operator, 0..24);
}

#[test]
fn a_failover_never_gives_a_volume_two_writers() {
    run_seeds(Scenario::Failovers, 0..2);
}

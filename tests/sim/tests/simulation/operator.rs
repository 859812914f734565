//! The random operator of [`shoal_sim::operator`]. `scripts/sim --scenario operator` runs it with any seeds.

use std::collections::BTreeSet;

use shoal_protocol::Level;
use shoal_sim::operator;

#[test]
fn no_command_loses_data_and_each_message_leads_on() {
    for seed in 0..24 {
        let violations = operator::run(seed, Level::CURRENT);
        assert_eq!(
            violations,
            [],
            "scripts/sim {seed} --scenario operator --log info"
        );
    }
}

/// So that the test above cannot pass without looking.
#[test]
fn a_cluster_that_remembers_no_data_is_caught() {
    let mut missing = BTreeSet::from(["empty", "pruned"]);
    for (kind, _) in (0..64).flat_map(|seed| operator::run(seed, Level::STANDBY)) {
        missing.remove(kind);
        if missing.is_empty() {
            break;
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn a_failover_gives_two_writers_only_in_a_cluster_without_leases() {
    for seed in 0..2 {
        assert_eq!(
            operator::run_failovers(seed, Level::CURRENT),
            [],
            "seed {seed}"
        );
    }

    let violations = operator::run_failovers(0, Level::STANDBY);
    assert!(
        violations.iter().any(|(kind, _)| *kind == "unfenced"),
        "{violations:?}"
    );
}

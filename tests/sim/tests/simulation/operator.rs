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
    let violations = (0..8).flat_map(|seed| operator::run(seed, Level::STANDBY));
    let kinds: BTreeSet<&str> = violations.map(|(kind, _)| kind).collect();
    assert!(
        kinds.contains("empty") && kinds.contains("pruned"),
        "{kinds:?}"
    );
}

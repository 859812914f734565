//! Simulated clusters whose clocks are wrong by an hour to 30 years, while machines boot and keys are replaced.
//! Certificates follow the real rules.

use std::time::Duration;

use shoal_sim::clocks::{RECOVERY_TIMEOUT, run};

/// Number of clusters in each test run. `scripts/sim 0 1999 --scenario clocks` tries more.
const SEEDS: u64 = 100;

#[test]
fn every_cluster_is_whole_soon_after_its_clocks_are_right() {
    let seeds = std::env::var("SHOAL_SEEDS").ok().and_then(|seeds| {
        let (first, last) = seeds.split_once('-')?;
        Some(first.parse::<u64>().ok()?..last.parse::<u64>().ok()? + 1)
    });
    let mut longest = Duration::ZERO;
    let mut refused = 0;
    let mut rotations = 0;
    let mut broken = Vec::new();
    for seed in seeds.unwrap_or(0..SEEDS) {
        let outcome = run(seed);
        longest = longest.max(outcome.whole_after);
        (refused, rotations) = (
            refused + outcome.counts.strangers,
            rotations + outcome.counts.rotations,
        );
        broken.extend(
            outcome
                .violations
                .into_iter()
                .map(|(kind, text)| format!("seed {seed}: {kind}: {text}")),
        );
    }
    println!(
        "whole after {longest:?} at most; {refused} connections refused, keys replaced {rotations} times"
    );
    assert!(
        broken.is_empty(),
        "{} of them: {:#?}",
        broken.len(),
        &broken[..broken.len().min(12)]
    );
    assert!(rotations > 0 && longest <= RECOVERY_TIMEOUT);
}

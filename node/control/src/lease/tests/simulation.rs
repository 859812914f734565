//! Tests of the safety and liveness of leases in a simulated cluster.

use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::LeaseId;

use super::cluster::{Cluster, Counts, chaos};
use crate::faults::{Fault, Faults};
use crate::lease::Event;
use crate::lease::rank::preferred_holder;

/// Returns the seeds to run, or only the one in `SHOAL_SEED`, which repeats a failure.
fn seeds(count: u64) -> std::ops::Range<u64> {
    match std::env::var("SHOAL_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
    {
        Some(seed) => seed..seed + 1,
        None => 0..count,
    }
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn no_lease_has_two_holders_whatever_goes_wrong() {
    let mut total = Counts::default();
    for seed in seeds(60) {
        let counts = chaos(seed, Faults::default())
            .unwrap_or_else(|violation| panic!("SHOAL_SEED={seed}: {violation}"));
        total.add(&counts);
    }
    println!("{total:?}");
    assert!(
        total.is_complete() || seeds(60).count() == 1,
        "something never happened: {total:?}"
    );
}

/// Runs simulations without a safety rule until a check fails. Returns that failure.
fn violation(faults: Faults) -> Option<String> {
    seeds(60).find_map(|seed| chaos(seed, faults).err())
}

#[test]
#[ignore = "searches for minutes"]
fn without_a_restarted_voters_wait_the_checks_fail() {
    let found = violation(Faults::new(&[Fault::NoRestartWait]));
    assert!(
        found
            .as_ref()
            .is_some_and(|found| found.contains("two holders")),
        "{found:?}"
    );
}

#[test]
fn without_memory_of_grants_the_checks_fail() {
    let found = violation(Faults::new(&[Fault::ForgetGrantsOnRestart]));
    assert!(found.is_some());
}

#[test]
fn without_the_fence_the_checks_fail() {
    let found = violation(Faults::new(&[Fault::NoEpochFence]));
    assert!(
        found
            .as_ref()
            .is_some_and(|found| found.contains("accepts writes")),
        "{found:?}"
    );
}

/// Returns a cluster without faults in which every shard lease is at the node that should hold it.
fn settled(seed: u64, size: u128) -> Cluster {
    let mut cluster = Cluster::new(seed, size, Faults::default());
    cluster.expect_within(Duration::from_secs(10), "start", Cluster::is_converged);
    cluster.settled = cluster.listed.iter().copied().collect();
    cluster.expect_within(Duration::from_secs(40), "rebalancing", |cluster| {
        cluster.is_converged() && cluster.is_balanced()
    });
    cluster
}

#[test]
fn the_first_node_holds_everything_at_once() {
    let mut cluster = Cluster::new(1, 1, Faults::default());
    let took = cluster.expect_within(Duration::from_secs(1), "acquisition", Cluster::is_converged);
    assert!(took <= Duration::from_millis(400), "{took:?}");
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn shard_leases_move_to_settled_nodes_and_stay_there() {
    for seed in seeds(10) {
        let mut cluster = settled(seed, 3 + u128::from(seed % 3));
        let before = cluster.counts.clone();
        cluster.run(20_000).unwrap();
        assert_eq!(
            cluster.counts, before,
            "SHOAL_SEED={seed}: peace is eventless"
        );
    }
}

#[test]
fn the_catalog_lease_stays_with_its_holder_when_a_manager_of_higher_rank_returns() {
    let mut cluster = settled(1, 3);
    let first = cluster.nodes[0].id;
    assert_eq!(
        preferred_holder(LeaseId::CATALOG, cluster.listed.iter().copied()),
        Some(first)
    );
    cluster.crash(0, 10_000);
    cluster.expect_within(Duration::from_secs(5), "take-over", |cluster| {
        !cluster.holders(LeaseId::CATALOG).is_empty()
    });
    let successor = cluster.holders(LeaseId::CATALOG);

    cluster.expect_within(Duration::from_secs(90), "rebalancing", |cluster| {
        cluster.is_converged() && cluster.is_balanced()
    });
    assert_eq!(cluster.holders(LeaseId::CATALOG), successor);
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn when_a_node_dies_others_hold_its_leases_right_after_they_end() {
    let mut slowest = Duration::ZERO;
    for seed in seeds(20) {
        let mut cluster = settled(seed, 3 + u128::from(seed % 3));
        let victim = cluster.busiest();
        cluster.run(seed * 37 % 1000).unwrap();
        cluster.crash(victim, 60_000);
        let took = cluster.expect_within(Duration::from_secs(5), "take-over", |cluster| {
            LeaseId::all().all(|lease| cluster.holders(lease).len() == 1)
        });
        slowest = slowest.max(took);
    }
    println!("slowest take-over {slowest:?}");
    assert!(slowest <= Duration::from_millis(3400), "{slowest:?}");
}

#[test]
fn a_holder_that_leaves_hands_all_leases_over_at_once() {
    for seed in seeds(10) {
        let mut cluster = settled(seed, 3);
        let leaver = cluster.busiest();
        cluster.handle(leaver, Event::Leave).unwrap();
        let leaver = cluster.nodes[leaver].id;
        let took = cluster.expect_within(Duration::from_secs(5), "hand-over", |cluster| {
            LeaseId::all().all(
                |lease| matches!(cluster.holders(lease)[..], [(holder, _)] if holder != leaver),
            )
        });
        assert!(
            took <= Duration::from_millis(1500),
            "SHOAL_SEED={seed}: {took:?}"
        );
    }
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn no_lease_is_lost_while_voters_are_added() {
    for seed in seeds(20) {
        let mut cluster = Cluster::new(seed, 5, Faults::default());
        let all = std::mem::take(&mut cluster.listed);
        cluster.listed = all.iter().take(1).copied().collect();
        cluster.expect_within(Duration::from_secs(2), "start", |cluster| {
            LeaseId::all().all(|lease| cluster.holders(lease).len() == 1)
        });
        for count in [3, 5] {
            cluster.listed = all.iter().take(count).copied().collect();
            cluster.expect_within(Duration::from_secs(10), "change of voters", |cluster| {
                let mut ready = cluster.nodes.iter().filter_map(|node| node.leases.as_ref());
                ready
                    .by_ref()
                    .filter(|leases| leases.is_ready() && leases.voters().members.len() == count)
                    .count()
                    == count
            });
            cluster.run(5000).unwrap();
        }
        assert_eq!(cluster.counts.lost, 0, "SHOAL_SEED={seed}");
        assert_eq!(cluster.counts.acquired, 17, "SHOAL_SEED={seed}");
    }
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_voter_that_restarts_interrupts_nobody_elses_lease() {
    for seed in seeds(10) {
        let mut cluster = settled(seed, 3);
        let victim = cluster.busiest();
        let id = cluster.nodes[victim].id;
        let others = |cluster: &Cluster| -> Vec<_> {
            LeaseId::all()
                .map(|lease| cluster.holders(lease))
                .filter(|holders| holders[0].0 != id)
                .collect()
        };
        let before = others(&cluster);
        cluster.crash(victim, 50);
        cluster.run(100).unwrap();
        for _ in 0..20 {
            cluster.run(200).unwrap();
            let is_held =
                |held: &[(NodeId, u64)]| LeaseId::all().any(|lease| cluster.holders(lease) == held);
            assert!(before.iter().all(|held| is_held(held)), "SHOAL_SEED={seed}");
        }
    }
}

#[test]
fn new_voters_catch_up_from_a_single_ready_voter() {
    for seed in seeds(20) {
        let mut cluster = Cluster::new(seed, 4, Faults::default());
        let removed = cluster.nodes[2].id;
        let spare = cluster.nodes[3].id;
        let is_ready = |cluster: &Cluster, index: usize, voter: NodeId| {
            let leases = cluster.nodes[index].leases.as_ref();
            leases.is_some_and(|leases| leases.voters().contains(voter) && leases.is_ready())
        };
        cluster.listed.remove(&spare);
        cluster.expect_within(Duration::from_secs(10), "start", |cluster| {
            (0..3).all(|index| is_ready(cluster, index, removed))
        });
        // One of the three voters is lost and replaced. While its replacement stands still, the next voter is lost.
        let for_ever = u64::MAX / 2;
        cluster.crash(2, for_ever);
        cluster.stall(3, for_ever);
        cluster.listed.remove(&removed);
        cluster.listed.insert(spare);
        cluster.expect_within(Duration::from_secs(20), "change of voters", |cluster| {
            is_ready(cluster, 0, spare)
        });
        cluster.crash(1, for_ever);
        cluster.stall(3, 0);
        cluster.expect_within(Duration::from_secs(10), "take-over", |cluster| {
            is_ready(cluster, 3, spare)
                && LeaseId::all().all(|lease| cluster.holders(lease).len() == 1)
        });
    }
}

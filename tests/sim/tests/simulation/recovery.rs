//! The recovery from every loss of managers. Lost voters are replaced automatically. If a majority is lost for good at
//! once, the cluster is recovered from one manager's state. Neither may disturb healthy tasks, and the states before
//! and after a recovery must not mix.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::faults::{Fault, Faults};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{Key, ServiceId, TaskId};
use shoal_sim::{self as sim, Options, Sim, Situation};

/// Returns the seeds of a test: `count` of them, five times as many if SHOAL_MORE_SEEDS is set,
/// or the one in SHOAL_SEED.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let one = std::env::var("SHOAL_SEED")
        .ok()
        .and_then(|seed| seed.parse::<u64>().ok());
    let count = if std::env::var_os("SHOAL_MORE_SEEDS").is_some() {
        count * 5
    } else {
        count
    };
    one.map_or(0..count, |seed| seed..seed + 1)
}

fn create(id: u128, replicas: u64) -> Write {
    sim::create(id, &format!("s{id}"), replicas, 0)
}

fn submit(sim: &mut Sim, at: usize, write: Write) -> Result<u64, WriteError> {
    let request = sim.request(at, write);
    assert!(
        sim.run_until(Duration::from_secs(30), |sim| sim
            .response(request)
            .is_some()),
        "no answer"
    );
    sim.response(request)
        .expect("just seen")
        .as_ref()
        .map(|written| written.index)
        .map_err(Clone::clone)
}

fn settle(sim: &mut Sim, wanted: &BTreeMap<ServiceId, u64>) {
    let is_settled = |sim: &Sim| sim.why_unsettled(wanted).is_none();
    assert!(
        sim.run_until(Duration::from_secs(90), is_settled),
        "{:?}",
        sim.why_unsettled(wanted)
    );
    assert!(sim.violations().is_empty(), "{:?}", sim.violations());
}

fn running(sim: &Sim) -> BTreeSet<(usize, TaskId)> {
    (0..sim.len())
        .flat_map(|at| sim.hosts()[at].running().map(move |task| (at, task)))
        .collect()
}

fn warnings(sim: &Sim, at: usize) -> String {
    sim.hosts()[at]
        .control()
        .map(|control| control.warnings().join("\n"))
        .unwrap_or_default()
}

/// Returns true if a node reports any problem but wrong clocks, which some tests cause on purpose.
fn has_recovery_problem(sim: &Sim, at: usize) -> bool {
    let findings = sim.hosts()[at].control().expect("it runs").findings();
    findings
        .problems
        .iter()
        .any(|problem| problem.key != "clocks")
}

fn voters(sim: &Sim, at: usize) -> usize {
    sim.hosts()[at]
        .control()
        .map_or(0, |control| control.leases().voters().members.len())
}

/// Creates a cluster of `nodes` nodes, `count` of them managers.
fn managers(seed: u64, count: usize, nodes: usize) -> Sim {
    managers_with(Options::new(seed, nodes), count)
}

fn managers_with(options: Options, count: usize) -> Sim {
    let mut sim = Sim::new(options);
    for node in 3..count {
        let request = sim.set_role(0, node, Role::Manager).expect("it is listed");
        assert!(sim.run_until(Duration::from_secs(20), |sim| {
            sim.response(request).is_some_and(Result::is_ok)
        }));
    }
    let all_vote = |sim: &Sim| (0..sim.len()).all(|at| voters(sim, at) == (count - 1) / 2 * 2 + 1);
    assert!(sim.run_until(Duration::from_secs(60), all_vote));
    sim.run_for(Duration::from_secs(5));
    sim
}

#[test]
fn five_managers_outlive_the_loss_of_three_one_after_the_other() {
    for seed in 0..5 {
        let mut sim = managers(seed, 5, 6);
        for (lost, id) in [(0, 1), (1, 2), (2, 3)] {
            sim.crash_machine(lost);
            sim.run_for(Duration::from_secs(60));
            assert!(
                submit(&mut sim, 4, create(id, 1)).is_ok(),
                "seed {seed}: after the loss of {} managers",
                lost + 1
            );
        }
        (0..3).for_each(|at| sim.start(at));
        settle(&mut sim, &(1..4).map(|id| (ServiceId(id), 1)).collect());
        assert!(
            sim.run_until(Duration::from_secs(60), |sim| voters(sim, 0) == 5),
            "all vote again"
        );
    }
}

/// The cluster is recovered from the last manager, which has missed the latest write. Then the others come back.
#[test]
fn a_recovered_cluster_keeps_its_tasks_and_takes_in_who_comes_back() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 5));
        submit(&mut sim, 0, create(1, 5)).expect("created");
        settle(&mut sim, &BTreeMap::from([(ServiceId(1), 5)]));
        assert_matches!(
            sim.recover(0),
            Err(WriteError::Precondition(_)),
            "nothing is lost"
        );

        let before: Vec<_> = running(&sim)
            .into_iter()
            .filter(|(at, _)| ![1, 2].contains(at))
            .collect();
        assert!(before.len() >= 2);

        sim.cut(0);
        submit(&mut sim, 1, create(2, 1)).expect("acknowledged by the other two");
        sim.crash_machine(1);
        sim.crash_machine(2);
        sim.heal(0);
        sim.run_for(Duration::from_secs(6));
        submit(&mut sim, 0, create(3, 1)).expect_err("two of three voters are gone");

        sim.recover(0).expect("the others are gone");
        let asked = sim.now().time;
        submit(&mut sim, 0, create(4, 2)).expect("it continues alone");
        assert!(
            sim.now().time.since(asked) <= Duration::from_secs(5),
            "seed {seed}: {:?}",
            sim.now().time.since(asked)
        );
        let wanted = BTreeMap::from([(ServiceId(1), 5), (ServiceId(4), 2)]);
        settle(&mut sim, &wanted);
        let kept = running(&sim);
        assert!(
            before.iter().all(|task| kept.contains(task)),
            "seed {seed}: {before:?} {kept:?}"
        );

        sim.start(1);
        sim.start(2);
        settle(&mut sim, &wanted);
        assert!(
            sim.run_until(Duration::from_secs(90), |sim| (0..5)
                .all(|at| voters(sim, at) == 3)),
            "three vote again"
        );
        assert!(
            warnings(&sim, 1).contains("service s2"),
            "seed {seed}: {}",
            warnings(&sim, 1)
        );
        assert!(
            !warnings(&sim, 1).contains("s1"),
            "seed {seed}: {}",
            warnings(&sim, 1)
        );
        assert!(!has_recovery_problem(&sim, 0), "{}", warnings(&sim, 0));
        submit(&mut sim, 2, create(5, 1)).expect("all is as it was");
    }
}

/// Two recoveries from the same manager, which has missed a write each time.
#[test]
fn writes_that_an_earlier_recovery_lost_stay_listed() {
    for seed in 0..5 {
        let mut sim = Sim::new(Options::new(seed, 3));
        submit(&mut sim, 0, create(1, 0)).expect("created");
        for lost in [2, 3] {
            sim.run_for(Duration::from_secs(5));
            sim.cut(0);
            submit(&mut sim, 1, create(lost, 0)).expect("acknowledged by the other two");
            (1..3).for_each(|at| sim.crash_daemon(at));
            sim.heal(0);
            sim.run_for(Duration::from_secs(6));
            sim.recover(0).expect("the others are gone");
            sim.run_for(Duration::from_secs(1));
            (1..3).for_each(|at| sim.start(at));
            settle(&mut sim, &BTreeMap::from([(ServiceId(1), 0)]));
            assert!(sim.run_until(Duration::from_secs(90), |sim| {
                (0..3).all(|at| voters(sim, at) == 3)
            }));
        }
        let told = warnings(&sim, 1);
        assert!(
            told.contains("service s2") && told.contains("service s3"),
            "seed {seed}: {told}"
        );
    }
}

/// A daemon that has just started has heard nobody yet. That is no loss of the others.
#[test]
fn a_restarted_manager_recovers_no_healthy_cluster() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 3));
        submit(&mut sim, 0, create(1, 3)).expect("created");
        sim.crash_daemon(2);
        submit(&mut sim, 0, create(2, 1)).expect("the others continue");
        sim.start(2);
        sim.run_for(Duration::from_millis(seed * 100));
        let refused = sim
            .recover(2)
            .expect_err("it would lose the second service")
            .to_string();
        assert!(refused.contains("nothing to recover"), "{refused}");
        settle(
            &mut sim,
            &BTreeMap::from([(ServiceId(1), 3), (ServiceId(2), 1)]),
        );
    }
}

/// Two halves of a cluster are recovered separately. When they meet, the later recovery wins everywhere.
#[test]
fn of_two_recovered_halves_the_later_one_wins() {
    for seed in 0..10 {
        let mut sim = managers(seed, 4, 6);
        submit(&mut sim, 0, create(1, 3)).expect("created");
        settle(&mut sim, &BTreeMap::from([(ServiceId(1), 3)]));
        let one = [0, 1, 4];
        let other = [2, 3, 5];
        // The clocks of those who recover first may be ahead.
        one.iter()
            .for_each(|at| sim.set_time_of_day(*at, seed as i64 % 3));
        sim.run_for(Duration::from_secs(60));
        for a in one {
            for b in other {
                sim.block(a, b);
                sim.block(b, a);
            }
        }
        // The side with the majority of the three voters loses one, so that it has to be recovered too.
        let voter = |sim: &Sim, at: &usize| {
            sim.hosts()[*at]
                .control()
                .unwrap()
                .leases()
                .voters()
                .contains(sim.hosts()[*at].id)
        };
        let dead: Vec<usize> = [one, other]
            .iter()
            .filter_map(|side| {
                let voting: Vec<usize> =
                    side.iter().copied().filter(|at| voter(&sim, at)).collect();
                (voting.len() > 1).then(|| voting[0])
            })
            .collect();
        dead.iter().for_each(|at| sim.crash_machine(*at));
        let left = |side: [usize; 3]| {
            side[..2]
                .iter()
                .copied()
                .find(|at| !dead.contains(at))
                .expect("two managers each")
        };
        let first = left(one);
        let second = left(other);
        sim.run_for(Duration::from_secs(10));
        sim.recover(first).expect("no majority");
        submit(&mut sim, first, create(2, 1)).expect("written by the first");
        sim.run_for(Duration::from_secs(2));
        sim.recover(second).expect("no majority");
        submit(&mut sim, second, create(3, 1)).expect("written by the second");
        sim.run_for(Duration::from_secs(10));
        sim.unblock_all();
        dead.iter().for_each(|at| sim.start(*at));
        settle(
            &mut sim,
            &BTreeMap::from([(ServiceId(1), 3), (ServiceId(3), 1)]),
        );
        assert!(
            warnings(&sim, first).contains("service s2"),
            "seed {seed}: {}",
            warnings(&sim, first)
        );
    }
}

/// Cuts some nodes off, which all nodes notice after some seconds. [`Sim::unblock_all`] ends it.
fn partition(sim: &mut Sim, away: &[usize]) {
    for &a in away {
        for b in (0..sim.len()).filter(|b| !away.contains(b)) {
            sim.block(a, b);
            sim.block(b, a);
        }
    }
    sim.run_for(Duration::from_secs(4));
    for a in 0..sim.len() {
        (0..a).for_each(|b| sim.close_if_dead(a, b));
    }
}

/// Restarts a daemon, which is down for a moment.
fn restart(sim: &mut Sim, at: usize, down_ms: u64) {
    sim.crash_daemon(at);
    sim.run_for(Duration::from_millis(down_ms));
    sim.start(at);
}

/// Somebody types `shoal recover` on a manager that is only cut off, with a worker.
#[test]
fn a_majority_that_lives_keeps_its_state_and_takes_the_recovered_side_back() {
    for seed in 0..10 {
        let mut sim = managers(seed, 3, 5);
        submit(&mut sim, 0, create(1, 5)).expect("created");
        settle(&mut sim, &BTreeMap::from([(ServiceId(1), 5)]));
        partition(&mut sim, &[0, 3]);
        submit(&mut sim, 1, create(2, 1)).expect("acknowledged by the majority");
        sim.recover(0).expect("it does not hear the others");
        submit(&mut sim, 0, create(3, 1)).expect("it continues alone");
        submit(&mut sim, 2, create(4, 1)).expect("acknowledged by the majority");
        let before = running(&sim);
        sim.run_for(Duration::from_secs(seed));
        sim.unblock_all();
        let healed = sim.now().time;
        settle(
            &mut sim,
            &BTreeMap::from([(ServiceId(1), 5), (ServiceId(2), 1), (ServiceId(4), 1)]),
        );
        assert!(
            sim.run_until(Duration::from_secs(60), |sim| (0..5)
                .all(|at| voters(sim, at) == 3)),
            "three vote again"
        );
        println!(
            "seed {seed}: one cluster again after {:?}",
            sim.now().time.since(healed)
        );
        assert_eq!(sim.coverage().count(Situation::StraySuperseded), 1);
        let after = running(&sim);
        let kept = before
            .iter()
            .filter(|(at, _)| [1, 2, 4].contains(at))
            .all(|task| after.contains(task));
        assert!(
            kept,
            "seed {seed}: a task on the side of the majority was replaced: {before:?}, now {after:?}"
        );
        let told = warnings(&sim, 0);
        assert!(
            told.contains("service s3") && !told.contains("s2") && !told.contains("node host"),
            "seed {seed}: {told}"
        );
        assert!(
            (1..3).all(|at| !has_recovery_problem(&sim, at)),
            "seed {seed}: {}",
            warnings(&sim, 1)
        );
        submit(&mut sim, 0, create(5, 1)).expect("all is as it was");
    }
}

/// All daemons of the majority restart one after the other while the recovered manager is away. Nobody who is up has
/// seen the time before the recovery, but the majority continued.
#[test]
fn a_majority_continues_although_each_of_its_daemons_restarts() {
    for seed in 0..10 {
        let count = [3, 5][seed as usize % 2];
        let mut sim = managers(seed, count, count + 1);
        submit(&mut sim, 1, create(1, 1)).expect("created");
        partition(&mut sim, &[0]);
        for at in 1..count {
            if at == 1 + seed as usize % 2 {
                sim.recover(0).expect("it does not hear the others");
                submit(&mut sim, 0, create(2, 1)).expect("it continues alone");
            }
            restart(&mut sim, at, 500);
            sim.run_for(Duration::from_secs(8));
        }
        submit(&mut sim, 1, create(3, 1)).expect("acknowledged by the majority");
        // The last one starts when the recovered manager is back.
        sim.crash_daemon(1);
        sim.unblock_all();
        sim.start(1);
        settle(
            &mut sim,
            &BTreeMap::from([(ServiceId(1), 1), (ServiceId(3), 1)]),
        );
    }
}

/// Five managers die for good, as it seems, and one is recovered. Later three come back together. They are a majority,
/// but not one that lived.
#[test]
fn a_majority_that_comes_back_from_the_dead_follows_the_recovered_manager() {
    for seed in 0..10 {
        let mut sim = managers(seed, 5, 6);
        submit(&mut sim, 1, create(1, 1)).expect("created");
        partition(&mut sim, &[0]);
        submit(&mut sim, 1, create(2, 1)).expect("acknowledged by the others");
        (1..5).for_each(|at| sim.crash_machine(at));
        sim.recover(0).expect("the others are gone");
        sim.unblock_all();
        submit(&mut sim, 0, create(3, 1)).expect("it continues alone");
        sim.run_for(Duration::from_secs(30));
        // They may find each other before they find the recovered one.
        if seed.is_multiple_of(2) {
            (1..4).for_each(|at| {
                sim.block(0, at);
                sim.block(at, 0);
            });
        }
        (1..4).for_each(|at| sim.start(at));
        sim.run_for(Duration::from_secs(seed));
        sim.unblock_all();
        sim.run_for(Duration::from_secs(30));
        sim.start(4);
        settle(
            &mut sim,
            &BTreeMap::from([(ServiceId(1), 1), (ServiceId(3), 1)]),
        );
        assert_eq!(sim.coverage().count(Situation::StraySuperseded), 0);
        assert!(
            warnings(&sim, 1).contains("service s2"),
            "seed {seed}: {}",
            warnings(&sim, 1)
        );
    }
}

/// Managers are recovered at any moment while a majority continues, in which one daemon after the other may restart. No
/// write is lost that the majority acknowledged, whatever the clocks say.
#[test]
fn no_recovery_takes_a_write_from_a_majority_that_lives() {
    let mut recovered = 0;
    let mut succeeded = 0;
    for seed in seeds(50) {
        let mut random = StdRng::seed_from_u64(seed);
        let count = [3, 3, 4, 5][random.random_range(0..4)];
        let mut sim = managers(seed, count, count + 1 + (seed % 3) as usize);
        // The checks of tasks date them by their managers' clocks, so where those are wrong there are no tasks.
        let are_clocks_wrong = seed % 3 != 0;
        let hours = |random: &mut StdRng| {
            if are_clocks_wrong {
                random.random_range(-30..30)
            } else {
                0
            }
        };
        let replicas = u64::from(!are_clocks_wrong);
        (0..sim.len()).for_each(|at| sim.set_time_of_day(at, hours(&mut random)));
        let mut next = 1;
        let mut acknowledged = BTreeSet::new();
        for _ in 0..3 {
            // All but a minority of the managers are on the side that lives.
            let mut managers: Vec<usize> = (0..count).collect();
            let voting = |sim: &Sim, at: usize| {
                let control = sim.hosts()[at].control().expect("it runs");
                control.leases().voters().contains(sim.hosts()[at].id)
            };
            managers.sort_by_cached_key(|at| (!voting(&sim, *at), random.random::<u32>()));
            let most = if count == 5 { 2 } else { 1 };
            let mut away = managers[..random.random_range(1..=most)].to_vec();
            away.extend((count..sim.len()).filter(|_| random.random()));
            let living: Vec<usize> = (0..count).filter(|at| !away.contains(at)).collect();
            partition(&mut sim, &away);
            for _ in 0..random.random_range(1..6) {
                match random.random_range(0..4) {
                    0 => restart(
                        &mut sim,
                        living[random.random_range(0..living.len())],
                        random.random_range(0..3_000),
                    ),
                    1 => sim.set_time_of_day(random.random_range(0..count), hours(&mut random)),
                    2 => {
                        let at = away[0];
                        if sim.recover(at).is_ok() {
                            recovered += 1;
                            let _ = submit(&mut sim, at, create(next, replicas));
                            next += 1;
                        }
                    }
                    _ => {}
                }
                if submit(
                    &mut sim,
                    living[random.random_range(0..living.len())],
                    create(next, replicas),
                )
                .is_ok()
                {
                    acknowledged.insert(ServiceId(next));
                }
                next += 1;
                sim.run_for(Duration::from_millis(random.random_range(0..6_000)));
            }
            sim.unblock_all();
            // Somebody who restarts now meets the recovered manager first, perhaps.
            sim.run_for(Duration::from_millis(random.random_range(0..5_000)));
            if random.random() {
                restart(
                    &mut sim,
                    living[random.random_range(0..living.len())],
                    random.random_range(0..2_000),
                );
            }
            let all_know =
                |sim: &Sim| (0..count).all(|at| acknowledged.iter().all(|id| knows(sim, at, id.0)));
            let is_whole = |sim: &Sim| {
                (0..count).all(|at| {
                    sim.hosts()[at].control().is_some_and(|control| {
                        control.has_quorum(sim.now().time)
                            && control.diverged_for(sim.now().time).is_zero()
                    })
                })
            };
            let is_done = sim.run_until(Duration::from_secs(120), |sim| {
                all_know(sim) && is_whole(sim)
            });
            assert!(
                is_done,
                "seed {seed}: a write was lost, or no end was found"
            );
            sim.run_for(Duration::from_secs(random.random_range(0..15)));
        }
        assert!(
            sim.violations().is_empty(),
            "seed {seed}: {:?}",
            sim.violations()
        );
        succeeded += sim.coverage().count(Situation::StraySuperseded);
    }
    println!("{recovered} managers were recovered, the cluster continued {succeeded} times");
    assert!(seeds(50).count() == 1 || recovered > 15 && succeeded > 15);
}

/// A majority of the managers is lost, and random ones that are left recover the cluster, perhaps several at once. In
/// the end there is one state. It has all writes that were acknowledged since the last recovery.
#[test]
fn recoveries_by_any_node_end_in_one_state() {
    let mut surviving_writes = 0;
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut sim = Sim::new(Options::new(seed, 4 + (seed % 4) as usize));
        submit(&mut sim, 0, create(1, 2)).expect("created");
        let mut acknowledged = BTreeSet::new();
        let mut next = 2;
        for _ in 0..3 {
            // A single voter that is only cut off would be a majority that lives.
            assert!(
                sim.run_until(Duration::from_secs(120), |sim| (0..3)
                    .all(|at| voters(sim, at) == 3)),
                "seed {seed}"
            );
            let sides: Vec<bool> = (0..sim.len()).map(|_| random.random()).collect();
            for a in 0..sim.len() {
                for b in (0..sim.len()).filter(|b| sides[a] != sides[*b]) {
                    sim.block(a, b);
                }
            }
            // No side keeps two of the three managers.
            for at in 0..3 {
                let is_second = (0..at)
                    .any(|other| sim.hosts()[other].is_running() && sides[other] == sides[at]);
                if is_second || random.random_range(0..3) == 0 {
                    sim.crash(at, random.random());
                }
            }
            sim.run_for(Duration::from_secs(random.random_range(11..20)));
            for at in 0..3 {
                if sim.hosts()[at].is_running() && random.random() && sim.recover(at).is_ok() {
                    acknowledged.clear();
                    sim.run_for(Duration::from_millis(random.random_range(0..2_000)));
                    if submit(&mut sim, at, create(next, 1)).is_ok() {
                        acknowledged.insert(ServiceId(next));
                    }
                    next += 1;
                }
            }
            sim.unblock_all();
            (0..sim.len()).for_each(|at| {
                if !sim.hosts()[at].is_running() {
                    sim.start(at);
                }
            });
            sim.run_for(Duration::from_secs(random.random_range(0..20)));
        }
        let services = |sim: &Sim| -> BTreeMap<ServiceId, u64> {
            let store = sim.hosts()[0].control().expect("it runs").store();
            store
                .services()
                .map(|(id, ..)| (id, if id.0 == 1 { 2 } else { 1 }))
                .collect()
        };
        let is_settled = |sim: &Sim| sim.why_unsettled(&services(sim)).is_none();
        let settled = sim.run_until(Duration::from_secs(180), is_settled);
        assert!(
            settled,
            "seed {seed}: {:?}",
            sim.why_unsettled(&services(&sim))
        );
        assert!(
            sim.violations().is_empty(),
            "seed {seed}: {:?}",
            sim.violations()
        );
        let kept: BTreeSet<ServiceId> = services(&sim).into_keys().collect();
        assert!(
            acknowledged.is_subset(&kept),
            "seed {seed}: {acknowledged:?} of {kept:?}"
        );
        surviving_writes += acknowledged.len();
    }
    assert!(surviving_writes > 0, "no recovered cluster took a write");
}

fn knows(sim: &Sim, at: usize, id: u128) -> bool {
    sim.hosts()[at]
        .control()
        .is_some_and(|control| control.store().service_spec(ServiceId(id)).is_some())
}

/// Two of three managers store a write while the third is away. One of the two is put back to an earlier copy of its
/// disk, and the other one fails. Returns the cluster with those two that know nothing of the write.
fn without_a_witness(seed: u64, faults: Faults) -> Sim {
    let mut sim = managers_with(
        Options {
            faults,
            ..Options::new(seed, 4)
        },
        3,
    );
    sim.crash_daemon(2);
    let copy = sim.copy_disk(2);
    sim.start(2);
    submit(&mut sim, 2, create(1, 1)).expect("all are there");
    sim.run_for(Duration::from_secs(5));
    sim.crash_daemon(1);
    submit(&mut sim, 0, create(2, 1)).expect("two of three store it");
    sim.crash_daemon(2);
    sim.restore_disk(2, copy);
    sim.crash_daemon(0);
    sim.start(1);
    sim.start(2);
    sim.run_for(Duration::from_secs(30));
    sim
}

#[test]
fn a_manager_with_an_earlier_copy_of_its_disk_is_no_witness() {
    for seed in 0..10 {
        let mut sim = without_a_witness(seed, Faults::default());
        submit(&mut sim, 1, create(3, 1)).expect_err("nobody here knows of an acknowledged write");
        assert!(
            warnings(&sim, 2).contains("earlier copy"),
            "seed {seed}: {}",
            warnings(&sim, 2)
        );
        sim.start(0);
        let all_know = |sim: &Sim| (0..3).all(|at| knows(sim, at, 2));
        assert!(
            sim.run_until(Duration::from_secs(60), all_know),
            "seed {seed}: an acknowledged write is lost"
        );
        // It has caught up, and is as good a voter as any other.
        assert!(
            sim.run_until(Duration::from_secs(60), |sim| warnings(sim, 2).is_empty()),
            "{}",
            warnings(&sim, 2)
        );
        sim.run_for(Duration::from_secs(5));
        sim.crash_daemon(0);
        submit(&mut sim, 1, create(4, 1)).expect("two of three are there");
        assert!(sim.violations().is_empty(), "{:?}", sim.violations());
    }
}

#[test]
fn without_doubt_in_its_disk_a_manager_helps_to_lose_a_write() {
    let lost = (0..10).filter(|seed| {
        let mut sim = without_a_witness(*seed, Faults::new(&[Fault::NoRollbackDetection]));
        submit(&mut sim, 1, create(3, 1)).is_ok() && !knows(&sim, 1, 2)
    });
    assert!(lost.count() > 0, "the simulator does not notice it");
}

#[test]
fn a_manager_with_an_earlier_copy_of_its_disk_acknowledges_nothing_false() {
    for seed in 0..10 {
        let mut sim = managers(seed, 3, 4);
        sim.crash_daemon(2);
        let copy = sim.copy_disk(2);
        sim.start(2);
        sim.run_for(Duration::from_secs(5));
        for id in 1..=3 {
            submit(&mut sim, 2, create(id, 1)).expect("all are there");
        }
        sim.crash_daemon(2);
        sim.restore_disk(2, copy);
        sim.start(2);
        for id in 11..=15 {
            submit(&mut sim, 2, create(id, 1)).expect("the other two vote");
            assert!(
                sim.run_until(Duration::from_secs(5), |sim| knows(sim, 0, id)),
                "seed {seed}: {id} does not exist"
            );
        }
    }
}

/// What a machine with an earlier copy of its disk still has was removed long ago: nobody has even a tombstone any
/// more.
#[test]
fn a_removed_service_stays_away_although_an_earlier_copy_of_a_disk_has_it() {
    for seed in 0..6 {
        let mut sim = managers(seed, 3, 4);
        submit(&mut sim, 0, create(1, 2)).expect("all are there");
        settle(&mut sim, &BTreeMap::from([(ServiceId(1), 2)]));
        let at = [2, 3][seed as usize % 2];
        sim.crash_daemon(at);
        let copy = sim.copy_disk(at);
        sim.start(at);
        sim.run_for(Duration::from_secs(5));
        submit(&mut sim, 0, Write::RemoveService { id: ServiceId(1) }).expect("all are there");
        let has_trace = |sim: &Sim, at: usize| {
            let store = sim.hosts()[at].control().map(|control| control.store());
            store.is_some_and(|store| {
                store
                    .keys()
                    .any(|key| matches!(key, Key::Service(_) | Key::Slot(..)))
            })
        };
        let is_forgotten = |sim: &Sim| !(0..4).any(|at| has_trace(sim, at));
        assert!(
            sim.run_until(Duration::from_secs(600), is_forgotten),
            "seed {seed}: tombstones are not collected"
        );

        sim.crash_daemon(at);
        sim.restore_disk(at, copy);
        sim.start(at);
        assert!(has_trace(&sim, at));
        for _ in 0..300 {
            sim.run_for(Duration::from_millis(100));
            assert!(
                !(0..4).any(|other| other != at && knows(&sim, other, 1)),
                "seed {seed}: the service is back"
            );
        }
        assert!(!knows(&sim, at, 1), "seed {seed}: it still has the service");
        settle(&mut sim, &BTreeMap::new());
        submit(&mut sim, 0, create(2, 1)).expect("all are there");
        settle(&mut sim, &BTreeMap::from([(ServiceId(2), 1)]));
    }
}

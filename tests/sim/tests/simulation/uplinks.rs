//! Nodes behind uplinks that are far, lossy or translated: the living keep their tasks, and the dead lose them.

use shoal_sim::Uplink;

use super::*;

const NODES: usize = 4;
const MANAGER: usize = 2;
const WORKER: usize = 3;
const SECOND: Duration = Duration::from_secs(1);

fn uplinks() -> impl Iterator<Item = (u64, Uplink)> {
    let table = [(30, 0, false), (120, 1, false), (300, 3, false), (1, 0, true), (120, 1, true), (300, 3, true)];
    (1..).zip(table.map(|(ms, loss_percent, is_behind_nat)| Uplink {
        round_trip: Duration::from_millis(ms),
        loss_percent,
        is_behind_nat,
    }))
}

/// Returns a cluster with a task on each node, and some of them behind an uplink.
fn cluster(seed: u64, remote: &[usize], uplink: Uplink) -> Sim {
    let mut sim = Sim::new(Options::new(seed, NODES));
    let web = service(&mut sim, 0, 7, NODES as u64);
    settle(&mut sim, &BTreeMap::from([(web, NODES as u64)]));
    remote.iter().for_each(|index| sim.set_uplink(*index, uplink));
    sim.run_for(SECOND * 10);
    assert!(has_first_tasks(&sim));
    sim
}

fn has_first_tasks(sim: &Sim) -> bool {
    sim.hosts().iter().all(|host| host.made == 1 && host.running().count() == 1)
}

fn is_worker_replaced(sim: &Sim) -> bool {
    sim.hosts()[..WORKER].iter().flat_map(|host| host.running()).count() == NODES
}

#[test]
fn outages_of_up_to_eight_seconds_replace_no_task() {
    for (seed, uplink) in uplinks() {
        for remote in [MANAGER, WORKER] {
            let mut sim = cluster(seed, &[remote], uplink);
            for seconds in [3, 1, 8, 2, 5] {
                sim.interrupt(remote, SECOND * seconds);
                sim.run_for(SECOND * 25);
                assert!(has_first_tasks(&sim), "n{remote}, {seconds} s, {uplink:?}");
            }
        }
    }
}

#[test]
fn a_node_that_stays_silent_is_replaced_after_its_grace_period() {
    for (seed, uplink) in uplinks() {
        let mut sim = cluster(seed, &[WORKER], uplink);
        sim.cut(WORKER);
        assert!(!sim.run_until(SECOND * 14, is_worker_replaced), "{uplink:?}");
        assert!(sim.run_until(SECOND * 6, is_worker_replaced), "{uplink:?}");
    }
}

#[test]
fn a_far_node_whose_address_refuses_is_replaced_at_once() {
    for (seed, uplink) in uplinks().filter(|(_, uplink)| !uplink.is_behind_nat) {
        let mut sim = cluster(seed, &[WORKER], uplink);
        sim.crash(WORKER, true);
        assert!(sim.run_until(SECOND * 3 / 2, is_worker_replaced), "{uplink:?}");
    }
}

#[test]
fn a_node_that_only_one_manager_hears_keeps_its_task() {
    for (seed, uplink) in uplinks() {
        let mut sim = cluster(seed, &[WORKER], uplink);
        for manager in [0, 1] {
            sim.mute(manager, WORKER);
            sim.mute(WORKER, manager);
        }
        sim.run_for(SECOND * 60);
        assert!(has_first_tasks(&sim), "{uplink:?}");
    }
}

#[test]
fn a_verdict_waits_for_the_answers_of_far_helpers() {
    let mut sim = cluster(1, &[1, 2], Uplink { round_trip: Duration::from_millis(200), ..Uplink::default() });
    sim.cut(WORKER);
    let has_failed = |sim: &Sim| sim.hosts()[0].control().unwrap().nodes().health(sim.hosts()[WORKER].id).is_gone();
    assert!(sim.run_until(SECOND * 5, has_failed));
}

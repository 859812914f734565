//! Life without a quorum. `scripts/sim --scenario peers` runs [`shoal_sim::peers`] with any seeds and sizes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::{Level, ServiceId, TaskId};
use shoal_sim::{Options, Sim, peers};

use crate::{service, settle};

/// Time in which nodes without a quorum have done all that they will do.
const REACTION: Duration = Duration::from_secs(60);

fn run(seed: u64, nodes: usize) {
    let violations = peers::run(Options::new(seed, nodes));
    assert_eq!(
        violations,
        [],
        "scripts/sim {seed} --scenario peers --nodes {nodes} --log info"
    );
}

#[test]
fn peers_lose_any_node_as_forecast() {
    for (seed, nodes) in [(0, 2), (2, 3), (4, 4), (6, 5), (8, 7)] {
        run(seed, nodes);
    }
}

#[test]
fn one_manager_with_workers_loses_any_node_as_forecast() {
    for (seed, nodes) in [(1, 2), (3, 3), (5, 5), (7, 6)] {
        run(seed, nodes);
    }
}

#[test]
#[ignore = "takes minutes"]
fn forty_peers_lose_any_node_as_forecast() {
    run(0, 40);
}

#[test]
#[ignore = "takes minutes"]
fn forty_nodes_with_one_manager_lose_any_node_as_forecast() {
    run(1, 40);
}

/// Returns a cluster of five with one manager, and a service with a task on each node.
fn one_manager(level: Level) -> (Sim, BTreeMap<ServiceId, u64>) {
    let mut sim = Sim::new(Options {
        managers: 1,
        level,
        ..Options::new(1, 5)
    });
    let wanted = BTreeMap::from([(service(&mut sim, 0, 1, 5), 5)]);
    settle(&mut sim, &wanted);
    (sim, wanted)
}

fn running(sim: &Sim) -> BTreeSet<TaskId> {
    sim.hosts().iter().flat_map(|host| host.running()).collect()
}

#[test]
fn a_provisional_task_runs_until_its_successor_does() {
    let (mut sim, wanted) = one_manager(Level::CURRENT);
    sim.crash(0, true);
    sim.run_for(Duration::from_secs(25));
    assert_eq!(running(&sim).len(), 4, "a manager may just be rebooting");
    sim.run_for(REACTION);
    assert_eq!(running(&sim).len(), 5);

    sim.start(0);

    assert!(!sim.run_until(REACTION, |sim| running(sim).len() < 5));
    settle(&mut sim, &wanted);
}

#[test]
fn a_provisional_task_keeps_its_container_if_the_lost_node_stays_away() {
    let mut sim = Sim::new(Options::new(1, 5));
    let wanted = BTreeMap::from([(service(&mut sim, 0, 1, 5), 5)]);
    settle(&mut sim, &wanted);
    sim.crash(0, true);
    sim.crash(1, false);
    sim.run_for(REACTION);
    let covered = running(&sim);

    sim.start(1);
    sim.run_for(REACTION);

    settle(&mut sim, &wanted);
    assert!(running(&sim).is_subset(&covered));
}

#[test]
fn nothing_starts_without_a_quorum_before_the_upgrade_is_finished() {
    let (mut sim, _) = one_manager(Level::STANDBY);
    sim.crash(0, true);
    let task = sim.hosts()[1].running().next().unwrap();
    sim.kill_container(1, task);

    sim.run_for(REACTION);

    assert_eq!(running(&sim).len(), 3);
}

#[test]
fn workers_that_only_miss_the_quorum_take_no_task_from_it() {
    let mut sim = Sim::new(Options::new(1, 6));
    (3..6).for_each(|worker| sim.crash(worker, true));
    sim.run_for(REACTION);
    let wanted = BTreeMap::from([(service(&mut sim, 0, 1, 3), 3)]);
    (3..6).for_each(|worker| sim.start(worker));
    settle(&mut sim, &wanted);
    sim.run_for(REACTION);
    let written = running(&sim);

    for (manager, worker) in (0..3).flat_map(|manager| (3..6).map(move |worker| (manager, worker)))
    {
        sim.mute(manager, worker);
        sim.mute(worker, manager);
    }
    sim.run_for(REACTION);
    assert_eq!(running(&sim).len(), 6, "each half runs the service");

    sim.end_faults();
    sim.run_for(REACTION);
    settle(&mut sim, &wanted);
    assert_eq!(running(&sim), written);
}

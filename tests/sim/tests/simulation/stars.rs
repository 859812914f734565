//! Clusters that are too large for a mesh.

use shoal_control::membership::view::Health;
use shoal_sim::{Scenario, upgrades};

use super::*;
use crate::suite::run_all;

fn health(sim: &Sim, at: usize, of: usize) -> Health {
    sim.hosts()[at]
        .control()
        .expect("it runs")
        .nodes()
        .health(sim.hosts()[of].id)
}

fn links(sim: &Sim, at: usize) -> usize {
    sim.hosts()[at]
        .control()
        .expect("it runs")
        .nodes()
        .connected()
        .len()
}

/// Returns a cluster with one task for each node.
fn busy(options: Options) -> (Sim, BTreeMap<ServiceId, u64>) {
    let mut sim = Sim::new(options);
    let replicas = options.nodes as u64;
    let wanted = BTreeMap::from([(service(&mut sim, 0, 7, replicas), replicas)]);
    settle(&mut sim, &wanted);
    sim.run_for(Duration::from_secs(5));
    (sim, wanted)
}

#[test]
fn a_worker_knows_all_nodes_with_nine_links() {
    let (sim, _) = busy(Options::new(1, 40));
    for at in 0..sim.len() {
        assert_eq!(links(&sim, at), if at < 3 { 39 } else { 9 }, "node {at}");
        assert!(
            (0..sim.len()).all(|of| health(&sim, at, of) == Health::Alive),
            "node {at}"
        );
    }
}

#[test]
fn a_tenth_of_the_nodes_lose_power_and_no_other_one_is_called_dead() {
    run_all(
        Scenario::Outage,
        [Options::new(1, 40), Options::new(2, 100)],
    );
}

#[test]
fn workers_follow_another_manager_when_theirs_is_cut_off() {
    let (mut sim, _) = busy(Options::new(3, 40));
    sim.cut(0);
    let all_know = |of| move |sim: &Sim| (3..39).all(|at| health(sim, at, of) == Health::Failed);
    assert!(sim.run_until(Duration::from_millis(2_500), all_know(0)));
    sim.crash_machine(39);
    assert!(sim.run_until(Duration::from_secs(1), all_know(39)));
}

#[test]
fn a_new_holder_sends_no_slot_again() {
    let (mut sim, wanted) = busy(Options::new(4, 40));
    let web = *wanted.keys().next().unwrap();
    let holder = sim.holder_of(LeaseId::of_service(web)).unwrap();
    let epochs = |sim: &Sim| -> BTreeSet<(u64, u64)> {
        let store = sim.hosts()[39].control().unwrap().store();
        let stamps = store
            .slots(web)
            .filter_map(|(name, _)| store.stamp(&shoal_protocol::Key::Slot(web, name)));
        stamps.map(|stamp| (stamp.epoch, stamp.seq)).collect()
    };
    let before = epochs(&sim).last().unwrap().0;
    sim.crash_machine(holder);
    settle(&mut sim, &wanted);
    let after = epochs(&sim);
    assert!(after.iter().all(|(epoch, _)| *epoch > before), "{after:?}");
    assert_eq!(
        after.len(),
        2,
        "only the slot of the lost task has a stamp of its own: {after:?}"
    );
}

#[test]
fn a_cluster_becomes_a_star_while_it_is_upgraded() {
    let sim = upgrades::run(Options::new(5, 34));
    assert_eq!(sim.violations(), []);
    assert_eq!(links(&sim, 33), 9);
}

#[test]
fn stars_hold_in_storms() {
    let small = (0..12).map(|seed| Options {
        mesh_limit: 3,
        ..Options::new(seed, 6 + seed as usize)
    });
    run_all(Scenario::Storm, small.chain([Options::new(12, 40)]));
}

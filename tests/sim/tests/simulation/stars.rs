//! Clusters that are too large for a mesh.

use shoal_control::view::Health;

use super::*;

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
    for (seed, nodes) in [(1, 40), (2, 100)] {
        let violations = outage::run(Options::new(seed, nodes));
        assert_eq!(
            violations,
            [],
            "replay: scripts/sim {seed} --scenario outage --nodes {nodes}"
        );
    }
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
    let holder = holder_of(&sim, LeaseId::of_service(web)).unwrap();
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
    let outcome = upgrades::run_with(Options::new(5, 34));
    assert_eq!(outcome.violations, []);
    assert_eq!(outcome.links_of_last, 9);
}

#[test]
fn stars_hold_in_storms() {
    for (seed, nodes, mesh_limit) in (0..12)
        .map(|seed| (seed, 6 + seed as usize, 3))
        .chain([(12, 40, 32)])
    {
        let Report { violations, .. } = storm::run(Options {
            mesh_limit,
            ..Options::new(seed, nodes)
        });
        assert!(
            violations.is_empty(),
            "--nodes {nodes} --mesh-limit {mesh_limit}: {violations:#?}"
        );
    }
}

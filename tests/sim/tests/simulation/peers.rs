//! Life without a quorum. `scripts/sim --scenario peers` runs the scenario with any seeds and sizes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use shoal_control::core::Event;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{self, ProvisionalTask, ProvisionalTasks};
use shoal_protocol::write::Write;
use shoal_protocol::{Key, ServiceId, Stamp, TaskId, TaskState};
use shoal_sim::{Options, Scenario, Sim};

use crate::suite::{run_all, run_one};
use crate::{service, settle};

/// Time in which nodes without a quorum have done all that they will do.
const REACTION: Duration = Duration::from_secs(60);

fn run(clusters: &[(u64, usize)]) {
    run_all(
        Scenario::Peers,
        clusters
            .iter()
            .map(|&(seed, nodes)| Options::new(seed, nodes)),
    );
}

#[test]
fn peers_lose_any_node_as_forecast() {
    run(&[(0, 2), (2, 3), (4, 4), (6, 5), (8, 7)]);
}

#[test]
fn one_manager_with_workers_loses_any_node_as_forecast() {
    run(&[(1, 2), (3, 3), (5, 5), (7, 6)]);
}

#[test]
#[ignore = "takes minutes"]
fn forty_peers_lose_any_node_as_forecast() {
    run_one(Scenario::Peers, Options::new(0, 40));
}

#[test]
#[ignore = "takes minutes"]
fn forty_nodes_with_one_manager_lose_any_node_as_forecast() {
    run_one(Scenario::Peers, Options::new(1, 40));
}

/// Returns a cluster of five with one manager, and a service with a task on each node.
fn one_manager() -> (Sim, BTreeMap<ServiceId, u64>) {
    let mut sim = Sim::new(Options {
        managers: 1,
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
    let (mut sim, wanted) = one_manager();
    sim.crash_machine(0);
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
    sim.crash_machine(0);
    sim.crash_daemon(1);
    sim.run_for(REACTION);
    let covered = running(&sim);

    sim.start(1);
    sim.run_for(REACTION);

    settle(&mut sim, &wanted);
    assert!(running(&sim).is_subset(&covered));
}

#[test]
fn workers_that_only_miss_the_quorum_take_no_task_from_it() {
    let mut sim = Sim::new(Options::new(1, 6));
    (3..6).for_each(|worker| sim.crash_machine(worker));
    sim.run_for(REACTION);
    let wanted = BTreeMap::from([(service(&mut sim, 0, 1, 3), 3)]);
    (3..6).for_each(|worker| sim.start(worker));
    settle(&mut sim, &wanted);
    sim.run_for(REACTION);
    let written = running(&sim);

    for (manager, worker) in (0..3).flat_map(|manager| (3..6).map(move |worker| (manager, worker)))
    {
        sim.block(manager, worker);
        sim.block(worker, manager);
    }
    sim.run_for(REACTION);
    assert_eq!(running(&sim).len(), 6, "each half runs the service");

    sim.end_faults();
    sim.run_for(REACTION);
    settle(&mut sim, &wanted);
    assert_eq!(running(&sim), written);
}

/// Returns three peers with these services, numbered from 1. All their tasks are on host 0.
fn peers_with(provisional_tasks: bool, specs: &[Value]) -> Sim {
    let mut sim = Sim::new(Options::new(1, 3));
    let store = sim.hosts()[0].control().expect("it runs").store();
    let mut cluster = store
        .cluster()
        .expect("it is formed")
        .clone()
        .with_defaults();
    let setting = format!(r#""ProvisionalTasks":{provisional_tasks}"#);
    cluster.shown = cluster
        .shown
        .replace(r#""ProvisionalTasks":true"#, &setting);
    assert!(cluster.shown.contains(&setting));
    let cluster = Box::new(cluster);
    sim.request(0, Write::UpdateCluster { cluster });

    for host in [1, 2] {
        set_availability(&mut sim, host, "pause");
    }
    for (id, spec) in (1..).zip(specs) {
        let create = Write::CreateService {
            id: ServiceId(id),
            spec: spec.to_string(),
            credentials: None,
        };
        sim.request(0, create);
    }
    sim.run_for(Duration::from_secs(5));
    for host in [1, 2] {
        set_availability(&mut sim, host, "active");
    }
    sim
}

fn set_availability(sim: &mut Sim, host: usize, availability: &str) {
    let id = sim.hosts()[host].id;
    let store = sim.hosts()[0].control().expect("it runs").store();
    let update = Write::UpdateNode {
        id,
        version: store.node(id).expect("it is a member").index,
        spec: json!({"Role": "manager", "Availability": availability}).to_string(),
    };
    sim.request(0, update);
    sim.run_for(Duration::from_secs(2));
}

/// Returns a service with three replicas, a site with one, a singleton, and one that must never run twice.
fn kinds_of_services() -> [Value; 4] {
    let mut billing = shoal_sim::spec("billing", 1, 8081);
    billing["Labels"] = json!({"shoal.on-node-loss": "wait"});
    [
        shoal_sim::spec("api", 3, 0),
        shoal_sim::spec("site", 1, 8080),
        shoal_sim::spec("worker", 1, 0),
        billing,
    ]
}

/// Returns the number of the service of each container on a host.
fn services_on(sim: &Sim, host: usize) -> Vec<u128> {
    let slots = sim.hosts()[host].running_slots();
    let mut services: Vec<u128> = slots.map(|(_, (service, _))| service.0).collect();
    services.sort_unstable();
    services
}

#[test]
fn the_last_of_three_runs_every_replica_if_the_others_died_one_after_the_other() {
    let mut sim = peers_with(true, &kinds_of_services());
    sim.crash_machine(1);
    sim.run_for(Duration::from_secs(40));
    sim.crash_machine(0);
    sim.run_for(REACTION);
    assert_eq!(services_on(&sim, 2), [1, 1, 1, 2, 3]);
}

#[test]
fn a_minority_starts_one_replica_of_each_service_that_is_no_singleton() {
    for (provisional_tasks, want) in [(true, &[1, 2][..]), (false, &[])] {
        let mut sim = peers_with(provisional_tasks, &kinds_of_services());
        sim.cut(2);
        sim.run_for(REACTION * 2);
        assert_eq!(services_on(&sim, 2), want);

        let written: Vec<TaskId> = sim.hosts()[0].running().collect();
        sim.end_faults();
        sim.run_for(REACTION);
        assert_eq!(Vec::from_iter(running(&sim)), written);
    }
}

#[test]
fn a_machine_that_boots_alone_starts_nothing_that_must_run_once() {
    for (provisional_tasks, want) in [(true, &[1, 1, 1, 2][..]), (false, &[])] {
        let mut sim = peers_with(provisional_tasks, &kinds_of_services());
        sim.cut(0);
        sim.crash_machine(0);
        sim.start(0);
        sim.run_for(REACTION * 2);
        assert_eq!(services_on(&sim, 0), want);
    }
}

#[test]
fn without_a_quorum_a_node_that_others_cover_for_is_lost_for_routes_too() {
    let mut sim = peers_with(true, &kinds_of_services());
    let id = sim.hosts()[0].id;
    let is_lost = |sim: &Sim| {
        let nodes = sim.hosts()[2].control().unwrap().nodes();
        nodes.reachability(id).is_gone()
    };
    sim.cut(2);
    sim.run_for(Duration::from_secs(20));
    assert!(!is_lost(&sim));
    sim.run_for(Duration::from_secs(20));
    assert!(is_lost(&sim));
}

#[test]
fn a_forged_provisional_task_does_not_count() {
    let mut sim = peers_with(true, &kinds_of_services());
    let (forger, slot) = (sim.hosts()[2].id, SlotName::Replica(1));
    let store = sim.hosts()[1].control().unwrap().store();
    let task = ProvisionalTask {
        service: ServiceId(2),
        slot,
        replaces: store.slot(ServiceId(2), slot).unwrap().tasks[0].id,
        nonce: 1,
        desired: TaskState::Running,
        created: sim.now().wall,
        generic: Default::default(),
    };
    let report = value::Value::Provisional(ProvisionalTasks {
        lacks_quorum: true,
        tasks: vec![task.clone()],
    });
    let stamp = Stamp {
        lineage: 0,
        epoch: 1,
        seq: 1 << 40,
    };
    let mut forged = store.clone();
    let record = forged.put(Key::provisional(forger), stamp, forger, Some(&report));
    let message = PeerMessage::Delta(vec![record.unwrap()]);
    for host in [0, 1] {
        let (from, message) = (forger, message.clone());
        sim.send_event(host, Event::Message { from, message });
    }

    // Even the end of the real task gives it no chance, as there is a quorum.
    sim.run_for(REACTION);
    sim.kill_container(0, task.replaces);
    for _ in 0..80 {
        sim.run_for(Duration::from_millis(250));
        let store = sim.hosts()[1].control().unwrap().store();
        assert_eq!(store.reported_provisional_tasks().count(), 1);
        let tasks = &store.slot(ServiceId(2), slot).unwrap().tasks;
        assert!(tasks.iter().all(|other| other.id != task.id(forger)));
    }
}

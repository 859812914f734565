//! Which tasks get traffic by routes, published ports and service names, and how soon that follows a change.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::{UpdateState, Verdict};
use shoal_protocol::{ObjectId, ServiceId, TaskId};
use shoal_sim::host::Host;
use shoal_sim::{Options, Sim, create_from, create_network, update};

use crate::settle;

const WEB: ServiceId = ServiceId(1);
const NETWORK: ObjectId = ObjectId(1);

/// Returns a cluster of three peers with a task of the service on each, and the service's spec.
fn deploy(seed: u64) -> (Sim, Value) {
    let mut sim = Sim::new(Options::new(seed, 3));
    let network = json!({"Name": "net", "Driver": "overlay"});
    sim.submit(0, create_network(NETWORK, &network))
        .expect("the network is created");

    let mut spec = shoal_sim::spec("web", 3, 8080);
    spec["Labels"] = json!({"shoal.http.80": "shop.test", "shoal.http.80.tls": "off"});
    spec["TaskTemplate"]["Networks"] = json!([{"Target": NETWORK.to_string()}]);
    sim.submit(0, create_from(WEB, &spec))
        .expect("the service is created");

    settle(&mut sim, &[(WEB, 3)].into());
    sim.run_for(Duration::from_secs(5));
    (sim, spec)
}

/// Returns whether a host sends new traffic to a task by the route, by the port and by the service's name.
fn paths_to(host: &Host, task: TaskId) -> [bool; 3] {
    let (_, upstream) = &host.http_table.routes[0];
    let role = upstream
        .rollouts
        .get(&task)
        .copied()
        .unwrap_or_default()
        .role;
    let by_route = upstream.backends.contains_key(&task) && role == shoal_balancer::Role::Serving;

    let by_port = host.ports.values().any(|route| {
        route
            .backends
            .get(&task)
            .is_some_and(|backend| backend.is_serving)
    });

    let network = &host.overlay.networks[&NETWORK];
    let mut addresses = network.services.values().flatten();
    let by_name = addresses.any(|address| network.tasks[address].ends_with(&task.to_string()));
    [by_route, by_port, by_name]
}

/// Checks that the first two hosts stop sending traffic to the task of the third within `limit` of a fault.
fn assert_withdrawn_within(limit: Duration, fault: impl Fn(&mut Sim, TaskId)) {
    for seed in 0..5 {
        let (mut sim, _) = deploy(seed);
        let task = sim.hosts()[2]
            .running()
            .next()
            .expect("each node has a task");
        assert_eq!(paths_to(&sim.hosts()[0], task), [true; 3]);

        fault(&mut sim, task);
        sim.run_for(limit);
        for host in &sim.hosts()[..2] {
            assert_eq!(paths_to(host, task), [false; 3], "seed {seed}");
        }
    }
}

#[test]
fn traffic_leaves_a_killed_task_or_machine_within_a_second() {
    let limit = Duration::from_secs(1);
    assert_withdrawn_within(limit, |sim, task| sim.kill_container(2, task));
    assert_withdrawn_within(limit, |sim, _| sim.crash_machine(2));
}

#[test]
fn traffic_leaves_an_unreachable_machine_within_two_and_a_half_seconds() {
    assert_withdrawn_within(Duration::from_millis(2_500), |sim, _| sim.cut(2));
}

/// Begins a guarded update. Returns the canary, which runs and has no verdict yet, and its predecessor.
fn start_canary(sim: &mut Sim, mut spec: Value) -> (TaskId, TaskId) {
    spec["Labels"]["shoal.update"] = json!("guarded");
    spec["UpdateConfig"] =
        json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"});
    spec["TaskTemplate"]["ForceUpdate"] = json!(1);
    let version = sim.hosts()[0]
        .store()
        .service(WEB)
        .expect("the service exists")
        .index;
    sim.submit(0, update(WEB, version, &spec))
        .expect("the service is updated");
    sim.run_for(Duration::from_secs(5));

    let mut slots = sim.hosts()[0].store().slots(WEB);
    let (_, slot) = slots
        .find(|(_, slot)| slot.current().count() == 2)
        .expect("a slot has a canary");
    (slot.tasks[0].id, slot.tasks[1].id)
}

#[test]
fn no_path_leads_to_a_task_that_is_gated_or_in_reserve() {
    let (mut sim, spec) = deploy(0);
    let (canary, old) = start_canary(&mut sim, spec);
    for host in sim.hosts() {
        assert!(
            host.ports
                .values()
                .all(|route| route.backends.contains_key(&canary))
        );
        assert_eq!(paths_to(host, canary), [false; 3]);
        assert_eq!(paths_to(host, old), [true; 3]);
    }

    sim.report_verdict(0, canary, Verdict::Passed);
    sim.run_for(Duration::from_secs(2));
    for host in sim.hosts() {
        assert_eq!(paths_to(host, canary), [true; 3]);
        assert_eq!(paths_to(host, old), [false; 3]);
    }
}

#[test]
fn a_canary_is_gated_for_90_s_whichever_node_holds_the_lease_and_whatever_its_clock_says() {
    let mut tried = 0;
    for seed in 0..10 {
        let (mut sim, spec) = deploy(seed);
        for (host, hours) in [(1, 3), (2, -3)] {
            sim.set_time_of_day(host, hours);
        }
        let (canary, _) = start_canary(&mut sim, spec);
        sim.run_for(Duration::from_secs(55));

        // A canary that is lost with the holder is replaced by one that has its own 90 s.
        let holder = sim
            .holder_of(LeaseId::of_service(WEB))
            .expect("the lease is held");
        if sim.hosts()[holder].running().any(|task| task == canary) {
            continue;
        }
        sim.crash_machine(holder);
        tried += 1;

        for (seconds, is_updating) in [(28, true), (7, false)] {
            sim.run_for(Duration::from_secs(seconds));
            let progress = sim.hosts()[(holder + 1) % 3]
                .store()
                .progress(WEB)
                .expect("the update has begun");
            assert_eq!(
                progress.state == UpdateState::Updating,
                is_updating,
                "seed {seed}: {progress:?}"
            );
        }
    }
    assert!(tried > 0);
}

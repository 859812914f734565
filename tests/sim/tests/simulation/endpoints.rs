//! Which tasks get traffic by routes, published ports and service names, and how soon that follows a change.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_protocol::{ObjectId, ServiceId, TaskId};
use shoal_sim::host::Host;
use shoal_sim::{Options, Sim, create_from, create_network};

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

    let by_port = host
        .ports
        .values()
        .any(|route| route.backends.contains_key(&task));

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

//! A cluster of three simulated nodes loses one: its tasks run elsewhere. The decisions are those of the daemon;
//! network, disks, clocks and containers are simulated, so it takes no root and hardly any time.
//!
//! Run with `cargo run --example three_nodes`.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::ServiceId;
use shoal_sim::{Options, Sim, create};

fn main() {
    let mut sim = Sim::new(Options::new(1, 3)); // seed 1, three managers
    sim.request(0, create(7, "web", 6, 0)); // asks node 0 for a service with six replicas and no published port
    settle(&mut sim, "the service was created");
    sim.crash(2, true); // the power of node 2 fails
    settle(&mut sim, "node 2 has failed");
}

/// Lets time pass until six tasks of the service run, no more and no fewer, and shows where.
fn settle(sim: &mut Sim, what: &str) {
    let began = sim.now().time;
    let wanted = BTreeMap::from([(ServiceId(7), 6)]);
    assert!(
        sim.run_until(Duration::from_secs(60), |sim| sim
            .unsettled(&wanted)
            .is_none()),
        "the cluster did not settle"
    );
    let tasks: Vec<usize> = sim
        .hosts()
        .iter()
        .map(|host| host.running().count())
        .collect();
    println!(
        "{what}; {:?} later the nodes run {tasks:?} tasks",
        sim.now().time.since(began)
    );
}

//! A simulated cluster: nodes join through a seed, any node answers a query, and the tasks of a killed one move. The
//! decisions are those of the daemon; network, disks, clocks and containers are simulated, so it takes no root and
//! hardly any time. `scripts/demo` shows this first.
//!
//! Run with `cargo run --example three_nodes`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_protocol::record::SlotName;
use shoal_protocol::{NodeId, ServiceId};
use shoal_sim::{Options, Sim, create};

const WEB: u128 = 7;
const REPLICAS: u64 = 6;

/// Simulated time within which each step has to end.
const STEP_MAX: Duration = Duration::from_secs(60);

fn main() -> Result<()> {
    println!(
        "SIMULATION: the daemon's own decisions, with a simulated network, clock, disks and containers.\n"
    );

    let mut sim = Sim::with_first_node(Options::new(1, 3));
    println!(" 1. n1 creates a cluster.");
    sim.join(1);
    sim.join(2);
    ensure!(
        sim.run_until(STEP_MAX, Sim::is_formed),
        "the nodes do not know each other"
    );
    println!(" 2. n2 and n3 join, with n1 as their seed address, and learn of each other.");
    show_nodes(&sim, 2)?;

    sim.request(1, create(WEB, "web", REPLICAS, 0));
    settle(&mut sim)?;
    println!(
        " 3. The service 'web' is created at n2, with {REPLICAS} replicas. Any node answers for the cluster."
    );
    show_tasks(&sim, 2)?;

    sim.crash_machine(0);
    let took = settle(&mut sim)?.as_secs_f64();
    println!(
        " 4. n1, the seed, is killed: {took:.1} simulated seconds later its tasks run on the others."
    );
    show_tasks(&sim, 1)?;

    ensure!(sim.violations().is_empty(), "{:?}", sim.violations());
    println!("All steps of the simulation passed. No container was started.");
    Ok(())
}

/// Lets time pass until all replicas run, no more and no fewer, and returns that time.
fn settle(sim: &mut Sim) -> Result<Duration> {
    let began = sim.now().time;
    let wanted = BTreeMap::from([(ServiceId(WEB), REPLICAS)]);
    let has_settled = sim.run_until(STEP_MAX, |sim| sim.why_unsettled(&wanted).is_none());
    ensure!(
        has_settled,
        "the cluster did not settle: {:?}",
        sim.why_unsettled(&wanted)
    );
    Ok(sim.now().time.since(began))
}

/// Prints the members, from the replicated state of the node `asked`.
fn show_nodes(sim: &Sim, asked: usize) -> Result<()> {
    let control = sim.hosts()[asked].control().context("the node is down")?;
    let mut rows = Vec::new();
    for (id, _, spec) in control.store().nodes() {
        rows.push(format!("{}   {:?}", name(sim, id)?, spec.role));
    }
    rows.sort();
    print_answer(asked, "the nodes", &rows);
    Ok(())
}

/// Prints the tasks that should run, from the replicated state of the node `asked`.
fn show_tasks(sim: &Sim, asked: usize) -> Result<()> {
    let store = sim.hosts()[asked]
        .control()
        .context("the node is down")?
        .store();
    let mut rows = Vec::new();
    for (slot_name, slot) in store.slots(ServiceId(WEB)) {
        let SlotName::Replica(number) = slot_name else {
            continue;
        };
        for task in slot.current() {
            let node = task.node.context("a task has no node")?;
            let report = store.report(node, task.id).context("a task has no state")?;
            rows.push(format!(
                "web.{number}   {}   {:?}",
                name(sim, node)?,
                report.state
            ));
        }
    }
    print_answer(asked, "the tasks of 'web'", &rows);
    Ok(())
}

fn print_answer(asked: usize, question: &str, rows: &[String]) {
    println!("\n    n{} lists {question}:", asked + 1);
    for row in rows {
        println!("    {row}");
    }
    println!();
}

fn name(sim: &Sim, node: NodeId) -> Result<String> {
    let index = sim.hosts().iter().position(|host| host.id == node);
    Ok(format!("n{}", index.context("an unknown node")? + 1))
}

//! Measures many real daemons on one machine: joining, links, idle cost, names and failover.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, Node, network};
use shoal_tests::wait::{wait_for, wait_until};
use shoal_tests::{dns, http};

use super::failover::{Cluster, Loss, serve};
use super::idle::{Cost, SETTLE};
use super::{LabArgs, Printer};

const NODES: usize = 100;

/// Time over which the idle cost is averaged.
const WINDOW: Duration = Duration::from_secs(30);

/// Timeout of each step.
const WAIT: Duration = Duration::from_secs(300);

pub(crate) fn crowd(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = Guard(Lab::create(
        LabConfig::new(&args.dir, NODES, args.driver)?.with_roles(),
    )?);
    network::SHOAL.add_static_neighbours(NODES)?;
    printer.figure("crowd-join", join(&lab)?.as_secs_f64(), "s", 1, None);
    lab.load_image()?;
    serve(&lab)?;
    // The links of the time in which the cluster was still a mesh go after some seconds.
    let (managers, workers): (Vec<_>, Vec<_>) = lab.nodes().partition(|node| node.is_manager());
    wait_until("each worker has few links", WAIT, || {
        std::thread::sleep(SETTLE);
        workers
            .iter()
            .try_fold(true, |all, worker| Ok(all && links(*worker)? < 20.0))
    })?;
    for (role, nodes) in [("worker", &workers), ("manager", &managers)] {
        let counts = nodes
            .iter()
            .map(|node| links(*node))
            .collect::<Result<Vec<_>>>()?;
        printer.spread(&format!("crowd-{role}-links"), &counts, "links", &[]);
        Cost::of_each(nodes, WINDOW)?.print(printer, &format!("crowd-{role}"));
    }
    for (name, loss) in [("crash", Loss::Crash), ("cut", Loss::CutThenKill)] {
        let victim = lab
            .running()
            .find(|node| !node.is_manager() && !node.tasks().is_empty());
        let seconds = lab.lose(loss, victim.context("no worker has a task")?.index)?;
        printer.figure(&format!("crowd-failover-{name}"), seconds, "s", 1, None);
    }
    printer.figure("crowd-name", rename(&lab)?.as_secs_f64(), "s", 1, None);
    Ok(())
}

/// Starts all daemons, and returns the time until the first and the last one list all as ready.
fn join(lab: &Lab) -> Result<Duration> {
    let start = Instant::now();
    lab.start_all()?;
    let nodes = lab.config.nodes;
    for node in [lab.node(1), lab.node(nodes)] {
        wait_until("all nodes are ready", WAIT, || {
            std::thread::sleep(Duration::from_millis(250)); // asking more often would take the joiners' CPU
            Ok(node.shoal().ok(&["node", "ls"])?.matches(" Ready ").count() == nodes)
        })?;
    }
    Ok(start.elapsed())
}

fn links(node: Node<'_>) -> Result<f64> {
    let status = node.shoal().status()?;
    let nodes = status["Nodes"]
        .as_array()
        .context("the status has no nodes")?;
    Ok(nodes
        .iter()
        .filter(|other| other["Link"].is_object())
        .count() as f64)
}

/// Returns the time from the creation of a service until a container on every node finds its name.
fn rename(lab: &Lab) -> Result<Duration> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["service", "rm", "http"])?;
    shoal.ok(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--subnet",
        "10.9.0.0/16",
        "all",
    ])?;
    shoal.ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "askers",
        "--mode",
        "global",
        "--network",
        "all",
        IMAGE,
    ])?;
    let finds = |namespace: &PathBuf, name: &str| {
        anyhow::Ok(
            !http::in_namespace(Some(namespace), || {
                dns::resolve(name, Duration::from_secs(1))
            })?
            .is_empty(),
        )
    };
    let mut askers = BTreeSet::new();
    for node in lab.running() {
        let (namespace, _) = wait_for("a container finds names", WAIT, || {
            let pid = node
                .tasks()
                .into_values()
                .flatten()
                .next_back()
                .context("no container runs")?;
            let namespace = PathBuf::from(format!("/proc/{pid}/ns/net"));
            Ok(finds(&namespace, "askers")?.then_some(namespace))
        })?;
        askers.insert(namespace);
    }
    std::thread::sleep(SETTLE);
    let start = Instant::now();
    shoal.ok(&[
        "service",
        "create",
        "--detach",
        "--name",
        "news",
        "--network",
        "all",
        IMAGE,
    ])?;
    for namespace in &askers {
        wait_until("the new name is found", WAIT, || {
            finds(namespace, "tasks.news")
        })?;
    }
    Ok(start.elapsed())
}

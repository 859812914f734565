//! Compares shoal with Docker Swarm and Nomad: what an idle node costs, and how long replicas are missing after a
//! machine has lost power. The other two are also measured with short heartbeats.
//!
//! Each round has a new cluster of three equal nodes, so that no election or backoff of an earlier round affects it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use shoal_control::lease::RENEW_EVERY;
use shoal_tests::lab::{Guard, Lab, LabConfig};

use super::failover::{self, Cluster, Loss};
use super::idle::{SETTLE, cpu_of_process, memory_of_process};
use super::nomad::Nomad;
use super::selection::Selection;
use super::swarm::Swarm;
use super::{LabArgs, Printer};

pub(crate) const NODES: usize = 3;

/// Time over which idle cost is averaged in each round.
const WINDOW: Duration = Duration::from_secs(10);

const WAYS: [(&str, Product); 5] = [
    ("shoal", Product::Shoal),
    ("swarm", Product::Swarm(Heartbeat::Default)),
    ("swarm-short", Product::Swarm(Heartbeat::Short)),
    ("nomad", Product::Nomad(Heartbeat::Default)),
    ("nomad-short", Product::Nomad(Heartbeat::Short)),
];

#[derive(Debug, Clone, Copy)]
enum Product {
    Shoal,
    Swarm(Heartbeat),
    Nomad(Heartbeat),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Heartbeat {
    Default,
    /// One second.
    Short,
}

/// A cluster with a service of ten replicas.
pub(crate) trait Orchestrator {
    /// Returns the node whose loss has most effect.
    fn leader(&self) -> Result<usize>;
    /// Returns the processes that a node runs whatever the number of its tasks.
    fn daemons(&self, node: usize) -> Vec<i32>;
    /// Cuts the power of a node. Returns the seconds until the replacements of all its tasks respond.
    fn power_off(&self, node: usize) -> Result<f64>;
}

/// The measurements of one way, by the end of their name and their unit.
type Figures = BTreeMap<(&'static str, &'static str), Vec<f64>>;

pub(crate) fn compare(
    printer: &Printer,
    args: &LabArgs,
    rounds: usize,
    selection: &Selection,
) -> Result<()> {
    for (way, product) in WAYS.into_iter().filter(|(way, _)| selection.has_way(way)) {
        let mut figures = Figures::new();
        for round in 0..rounds {
            let cluster = product.start(args).context(way)?;

            // All other waits are whole seconds, so each fault would come at the same time after a renewal of the leases.
            std::thread::sleep(RENEW_EVERY.mul_f64(round as f64 / rounds as f64));
            measure(&*cluster, round, &mut figures)
                .with_context(|| format!("{way}, round {round}"))?;
        }

        for ((name, unit), values) in figures {
            printer.spread(&format!("{way}-{name}"), &values, unit, &[]);
        }
    }
    Ok(())
}

fn measure(cluster: &dyn Orchestrator, round: usize, figures: &mut Figures) -> Result<()> {
    // While containers start, a daemon has short-lived children with its own name.
    std::thread::sleep(SETTLE);
    let daemons = Vec::from_iter((1..=NODES).flat_map(|node| cluster.daemons(node)));
    let before = per_node(&daemons, cpu_of_process)?;
    std::thread::sleep(WINDOW);
    let percent = (per_node(&daemons, cpu_of_process)? - before) / WINDOW.as_secs_f64() * 100.0;
    let memory = per_node(&daemons, |pid| memory_of_process(pid, "VmRSS:"))?;

    let leader = cluster.leader()?;
    let (role, victim) = match round % 2 {
        0 => ("follower", leader % NODES + 1),
        _ => ("leader", leader),
    };
    let seconds = cluster.power_off(victim)?;
    eprintln!("round {round}: {seconds:.2} s after the loss of the {role}");

    for (key, value) in [
        (("idle-cpu", "% of a core"), percent),
        (("idle-rss", "MB"), memory),
        ((role, "s"), seconds),
    ] {
        figures.entry(key).or_default().push(value);
    }
    Ok(())
}

fn per_node(daemons: &[i32], read: impl Fn(i32) -> Result<f64>) -> Result<f64> {
    let total: f64 = daemons.iter().copied().map(read).sum::<Result<_>>()?;
    Ok(total / NODES as f64)
}

impl Product {
    fn start(self, args: &LabArgs) -> Result<Box<dyn Orchestrator>> {
        match self {
            Self::Shoal => {
                let lab = Guard(Lab::create(LabConfig::new(&args.dir, NODES, args.driver)?)?);
                lab.form()?;
                lab.load_image()?;
                failover::serve(&lab)?;
                Ok(Box::new(lab))
            }
            Self::Swarm(heartbeat) => Ok(Box::new(Swarm::create(
                &args.swarm_dir(),
                NODES,
                heartbeat,
            )?)),
            Self::Nomad(heartbeat) => Ok(Box::new(Nomad::create(&args.swarm_dir(), heartbeat)?)),
        }
    }
}

impl Orchestrator for Guard {
    fn leader(&self) -> Result<usize> {
        self.holder()
    }

    fn daemons(&self, node: usize) -> Vec<i32> {
        Vec::from_iter(self.node(node).daemon())
    }

    fn power_off(&self, node: usize) -> Result<f64> {
        self.lose(Loss::CutThenKill, node)
    }
}

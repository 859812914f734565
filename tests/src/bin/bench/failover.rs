//! Measures the time in which a service lacks replicas after a node was lost, on shoal and, in the same run, on Docker
//! Swarm. shoal has three peers, and Swarm has three managers.
//!
//! The time starts before the node is killed or disconnected. It ends when all replacements have answered an HTTP
//! request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use shoal_tests::evidence::{self, Responder};
use shoal_tests::http;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, Node};
use shoal_tests::wait::wait_until;

use super::orchestrators::Heartbeat;
use super::swarm::Swarm;
use super::{LabArgs, Printer, load_average};

/// The port that the service publishes.
pub(crate) const PORT: u16 = 8080;

/// Number of nodes that are managers, in any cluster.
const MANAGERS: usize = 3;

/// Number of replicas of the service.
pub(crate) const REPLICAS: usize = 10;

/// Timeout of a failover.
const ROUND_WAIT: Duration = Duration::from_secs(30);

/// Timeout for the cluster to recover between rounds.
const RECOVER_WAIT: Duration = Duration::from_secs(90);

/// The way in which a node is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// Daemon and tasks are killed. The kernel closes their connections, so other nodes notice at once.
    Crash,
    /// The node is disconnected, then daemon and tasks are killed. Other nodes only notice the silence.
    CutThenKill,
    /// The node is disconnected, and its daemon and tasks keep running.
    Cut,
}

impl Loss {
    fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::CutThenKill => "cut-kill",
            Self::Cut => "cut",
        }
    }

    /// Makes a node fail. Returns the onset of the fault, which starts just before that.
    pub(crate) fn inflict(self, node: Node<'_>) -> Result<Range<Instant>> {
        match self {
            Self::Crash => node.crash(),
            Self::Cut | Self::CutThenKill => {
                let start = Instant::now();
                node.lab.cut(&[node.index])?;
                if self == Self::CutThenKill {
                    node.crash()?;
                }
                Ok(start..start)
            }
        }
    }

    /// Reconnects the node and starts its daemon again, as far as necessary.
    pub(crate) fn undo(self, node: Node<'_>) -> Result<()> {
        if self != Self::Crash {
            node.lab.heal(&[node.index])?;
        }
        if self != Self::Cut {
            node.start_and_wait(Duration::from_secs(30))?;
        }
        Ok(())
    }
}

/// A cluster with a service of ten replicas, whose nodes can be made to fail.
pub(crate) trait Cluster {
    /// Returns the nodes that are workers.
    fn workers(&self) -> Vec<usize>;
    /// Returns the manager whose loss has most effect: the holder of most leases, or Swarm's leader.
    fn holder(&self) -> Result<usize>;
    /// Returns whether a node runs a task. Not all do if there are more nodes than replicas.
    fn has_task(&self, node: usize) -> Result<bool>;
    /// Makes a node fail. Returns the seconds until all its slots have new tasks that answer.
    fn lose(&self, loss: Loss, victim: usize) -> Result<f64>;
    /// Restores the node and spreads the service evenly again.
    fn recover(&self, loss: Loss, victim: usize) -> Result<()>;
}

/// Seconds of each round, by kind of the lost node: `-worker`, `-holder`, `-other`, and an empty name for all rounds.
type Took = BTreeMap<&'static str, Vec<f64>>;

/// Measures failovers on Swarm and on shoal, for the given numbers of rounds.
pub(crate) fn compare(
    printer: &Printer,
    args: &LabArgs,
    loss: Loss,
    ours: usize,
    swarms: usize,
) -> Result<()> {
    let mut peer = Took::new();
    if swarms > 0 {
        let swarm = Swarm::create(&args.swarm_dir(), MANAGERS, Heartbeat::Default)?;
        peer = rounds("swarm", &swarm, loss, swarms)?;
    }
    for (kind, values) in &peer {
        printer.spread(
            &format!("swarm-failover-{}{kind}", loss.name()),
            values,
            "s",
            &[],
        );
    }
    if ours > 0 {
        let lab = Guard(Lab::create(LabConfig::new(
            &args.dir,
            MANAGERS,
            args.driver,
        )?)?);
        lab.form()?;
        lab.load_image()?;
        serve(&lab)?;
        for (kind, values) in rounds("shoal", &*lab, loss, ours)? {
            let beside = peer.get(kind).map(Vec::as_slice).unwrap_or_default();
            printer.spread(
                &format!("failover-{}{kind}", loss.name()),
                &values,
                "s",
                beside,
            );
        }
    }
    Ok(())
}

/// Makes one node fail in each round.
fn rounds(name: &str, cluster: &dyn Cluster, loss: Loss, rounds: usize) -> Result<Took> {
    let mut took = Took::new();
    for round in 0..rounds {
        let (kind, victim) = choose_victim(cluster, round)?;
        let what = format!(
            "{name}, round {}: {} of {} {victim}",
            round + 1,
            loss.name(),
            &kind[1..]
        );
        let load = load_average();
        let seconds = cluster.lose(loss, victim).with_context(|| what.clone())?;
        eprintln!("{what}: {seconds:.2} s (load {load})");
        took.entry(kind).or_default().push(seconds);
        took.entry("").or_default().push(seconds);
        if round + 1 < rounds {
            cluster
                .recover(loss, victim)
                .with_context(|| format!("{what}: afterwards"))?;
        }
    }
    Ok(took)
}

/// Returns the kind and the number of the node that fails in a round. The holder alternates with a worker, or with
/// another manager if there are no workers. A worker with a task takes the place of a node without one.
fn choose_victim(cluster: &dyn Cluster, round: usize) -> Result<(&'static str, usize)> {
    let workers = cluster.workers();
    let (kind, victim) = if round % 2 == 1 {
        ("-holder", cluster.holder()?)
    } else if workers.is_empty() {
        ("-other", cluster.holder()? % MANAGERS + 1)
    } else {
        ("-worker", workers[round / 2 % workers.len()])
    };
    if cluster.has_task(victim)? {
        return Ok((kind, victim));
    }

    for worker in workers {
        if cluster.has_task(worker)? {
            return Ok(("-worker", worker));
        }
    }
    bail!("no worker runs a task")
}

impl Cluster for Lab {
    fn workers(&self) -> Vec<usize> {
        self.nodes()
            .filter(|node| !node.is_manager())
            .map(|node| node.index)
            .collect()
    }

    fn holder(&self) -> Result<usize> {
        evidence::main_lease_holder(self, self.config.nodes)?.context("no holder is known")
    }

    fn has_task(&self, node: usize) -> Result<bool> {
        Ok(!self.node(node).tasks().is_empty())
    }

    fn lose(&self, loss: Loss, victim: usize) -> Result<f64> {
        let lost: BTreeSet<String> = self.node(victim).tasks().into_keys().collect();
        ensure!(!lost.is_empty(), "the victim runs nothing");
        let through = self
            .running()
            .map(|node| node.index)
            .find(|index| *index != victim)
            .context("no survivor")?;
        let mut missing: BTreeSet<String> =
            evidence::responding_tasks(self, through, PORT, REPLICAS)?
                .into_iter()
                .filter(|seen| lost.contains(&seen.task))
                .map(|seen| seen.slot)
                .collect();
        ensure!(
            missing.len() == lost.len(),
            "not all tasks of the victim answered before"
        );
        let start = loss.inflict(self.node(victim))?.start;
        let address = SocketAddr::new(self.node(through).address(), PORT);
        http::in_namespace(self.client_namespace().as_deref(), || {
            while !missing.is_empty() {
                ensure!(
                    start.elapsed() < ROUND_WAIT,
                    "slots {missing:?} were not replaced within {ROUND_WAIT:?}"
                );
                let answer = http::get(address, "/", evidence::REQUEST_WAIT);
                if let Ok(seen) = answer.and_then(|answer| Responder::read(&answer))
                    && !lost.contains(&seen.task)
                {
                    missing.remove(&seen.slot);
                }
            }
            Ok(start.elapsed().as_secs_f64())
        })
    }

    fn recover(&self, loss: Loss, victim: usize) -> Result<()> {
        loss.undo(self.node(victim))?;
        wait_until("all nodes are ready", RECOVER_WAIT, || self.all_ready())?;
        wait_healthy(self)?;
        // The scheduler does not move running tasks to a node that came back, so all tasks are placed again.
        let shoal = self.node(1).shoal();
        shoal.ok(&["service", "scale", "http=0"])?;
        shoal.ok(&["service", "scale", &format!("http={REPLICAS}")])?;
        wait_healthy(self)
    }
}

/// Starts the service of ten replicas and waits until all of them answer.
pub(crate) fn serve(lab: &Lab) -> Result<()> {
    let replicas = REPLICAS.to_string();
    let ports = format!("{PORT}:80");
    lab.node(1).shoal().ok(&[
        "service",
        "create",
        "--name",
        "http",
        "--replicas",
        &replicas,
        "-p",
        &ports,
        IMAGE,
    ])?;
    wait_healthy(lab)
}

fn wait_healthy(lab: &Lab) -> Result<()> {
    wait_until("ten replicas run and answer", RECOVER_WAIT, || {
        let faults = evidence::service_problems(lab, PORT, REPLICAS, &BTreeSet::new());
        if faults.is_empty() {
            Ok(true)
        } else {
            bail!(faults.join("; "))
        }
    })
    .map(|_| ())
}

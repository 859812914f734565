//! The HTTP proxy of each node: sends probes by the node's routing table, and reports the verdicts of the
//! real [`Judge`]. It stands in for the I/O in `node/proxy/src/canary.rs`.

use std::collections::BTreeMap;

use shoal_balancer::judge::{self, Judge};
use shoal_balancer::{Role, Rollout, Scrutiny};
use shoal_protocol::value::Verdict;
use shoal_protocol::{TaskId, Time};

use super::stack::Service;
use crate::host::Host;
use crate::{Program, Sim, Situation, trace};

type Outcome = judge::Outcome<&'static str>;

/// The proxies, by host and life of its daemon.
#[derive(Default)]
pub(super) struct Ingress(BTreeMap<(usize, u64), Proxy>);

#[derive(Default)]
struct Proxy {
    /// The judge of each new task, and the start of its check.
    canaries: BTreeMap<TaskId, (Judge, Time)>,
}

/// A task in a routing table, with the response that it would give now.
struct Backend {
    task: TaskId,
    rollout: Rollout,
    is_suspect: bool,
    outcome: Outcome,
}

impl Ingress {
    /// Sends the requests of one second.
    pub(super) fn step(&mut self, sim: &mut Sim) {
        for index in sim.hosts_where(Host::is_responsive) {
            let proxy = self.0.entry((index, sim.hosts[index].life)).or_default();
            proxy.judge(&backends(sim, index), sim.now);
            proxy.publish(sim, index);
        }
    }
}

impl Sim {
    /// Lets a node report a verdict, as its proxy would.
    pub fn report_verdict(&mut self, index: usize, task: TaskId, verdict: Verdict) {
        self.hosts[index].verdicts.insert(task, verdict);
        self.step_volumes();
    }
}

impl Proxy {
    fn judge(&mut self, backends: &[Backend], now: Time) {
        let (mut old, new): (Vec<&Backend>, Vec<&Backend>) = backends
            .iter()
            .partition(|backend| backend.rollout.scrutiny == Scrutiny::None);
        old.retain(|backend| !backend.is_suspect);
        self.canaries
            .retain(|task, _| new.iter().any(|backend| backend.task == *task));

        for backend in new {
            let (judge, started) = self
                .canaries
                .entry(backend.task)
                .or_insert((Judge::new("/".to_owned(), false), now));
            if backend.is_suspect || matches!(judge.verdict(), Some(judge::Verdict::Failed(_))) {
                continue;
            }

            let elapsed = now.since(*started);
            if backend.rollout.scrutiny == Scrutiny::Probed {
                let baseline = old.iter().cycle().nth(elapsed.as_secs() as usize);
                judge.on_probe(backend.outcome, baseline.map(|old| old.outcome), elapsed);
            }
        }
    }

    fn publish(&self, sim: &mut Sim, index: usize) {
        let before = std::mem::take(&mut sim.hosts[index].verdicts);
        for (&task, (judge, _)) in &self.canaries {
            let (verdict, situation) = match judge.verdict().cloned() {
                Some(judge::Verdict::Passed) => (Verdict::Passed, Situation::CanaryPassed),
                Some(judge::Verdict::Waiting(cause)) => {
                    (Verdict::Waiting(cause), Situation::CanaryHeldBack)
                }
                Some(judge::Verdict::Failed(cause)) => {
                    (Verdict::Failed(cause), Situation::CanaryFailed)
                }
                None => continue,
            };

            if before.get(&task) != Some(&verdict) {
                trace::at(sim.now.0, index);
                tracing::info!(task = %task.short(), ?verdict, "the proxy judges a task");
                sim.cover(situation);
            }
            sim.hosts[index].verdicts.insert(task, verdict);
        }
    }
}

/// Names a node through which visitors do not get good responses.
pub(super) fn outage(sim: &Sim) -> Option<String> {
    for index in 0..sim.len() {
        let outcomes =
            Vec::from_iter(serving(&backends(sim, index)).map(|backend| backend.outcome));
        if outcomes.is_empty() || outcomes.iter().any(|outcome| outcome.is_failure()) {
            return Some(format!("the visitors of n{index} get {outcomes:?}"));
        }
    }
    None
}

fn serving(backends: &[Backend]) -> impl Iterator<Item = &Backend> {
    backends
        .iter()
        .filter(|backend| backend.rollout.role == Role::Serving)
}

fn backends(sim: &Sim, index: usize) -> Vec<Backend> {
    let mut backends = Vec::new();
    for (_, upstream) in &sim.hosts[index].http_table.routes {
        for (&task, backend) in &upstream.backends {
            backends.push(Backend {
                task,
                rollout: upstream.rollouts.get(&task).copied().unwrap_or_default(),
                is_suspect: backend.suspect,
                outcome: request(sim, index, sim.indices[&backend.node], task),
            });
        }
    }
    backends
}

/// Returns the outcome of a request from the proxy of one host to a task on another.
fn request(sim: &Sim, from: usize, to: usize, task: TaskId) -> Outcome {
    if from != to && !(sim.linked(from, to) && sim.hosts[to].is_responsive()) {
        return Outcome::Silent("unreachable");
    }

    match sim.hosts[to].containers.get(&task) {
        Some(container) if container.is_listening(sim.now) => respond(sim, to, container.program()),
        Some(_) | None => Outcome::Silent("refused"),
    }
}

fn respond(sim: &Sim, host: usize, program: Program) -> Outcome {
    if program == Program::Hanging {
        return Outcome::Silent("timed out");
    }
    if program == Program::Failing {
        return Outcome::Status(500);
    }
    Outcome::Status(if reaches_database(sim, host) {
        200
    } else {
        503
    })
}

/// Returns true if the containers of a host get responses from a database.
fn reaches_database(sim: &Sim, host: usize) -> bool {
    let mut databases = Service::Database.processes(sim).into_iter();
    databases.any(|(at, _)| !sim.disks.is_hung(at) && (at == host || sim.linked(host, at)))
}

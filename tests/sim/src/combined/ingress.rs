//! The HTTP proxy of each node: sends probes by the node's routing table, and reports the verdicts of the
//! real [`Judge`]. It stands in for the I/O in `node/proxy/src/canary.rs`.

use std::collections::BTreeMap;

use shoal_balancer::judge::{self, Judge};
use shoal_balancer::{Rollout, Scrutiny};
use shoal_protocol::value::Verdict;
use shoal_protocol::{TaskId, Time};

use super::visitors::{Outcome, Visitors};
use crate::host::Host;
use crate::{Sim, Situation, trace};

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
    pub(super) fn step(&mut self, sim: &mut Sim, visitors: &Visitors) {
        for index in sim.hosts_where(Host::is_responsive) {
            let proxy = self.0.entry((index, sim.hosts[index].life)).or_default();
            proxy.judge(&backends(sim, index, visitors), sim.now);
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
                    (Verdict::Waiting(cause), Situation::CanaryGated)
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

fn backends(sim: &Sim, index: usize, visitors: &Visitors) -> Vec<Backend> {
    let mut backends = Vec::new();
    for (_, upstream) in &sim.hosts[index].http_table.routes {
        for (&task, backend) in &upstream.backends {
            backends.push(Backend {
                task,
                rollout: upstream.rollouts.get(&task).copied().unwrap_or_default(),
                is_suspect: backend.suspect,
                outcome: visitors.request_front(sim, index, backend.node, task),
            });
        }
    }
    backends
}

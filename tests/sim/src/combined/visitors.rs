//! What a request gets on its way through a front proxy and a backend to the database. Only processes and links decide.

use std::collections::BTreeSet;

use shoal_balancer::{Role, judge};
use shoal_protocol::http::CheckResult;
use shoal_protocol::{NodeId, TaskId};

use super::stack::{Service, Version};
use crate::containers::Container;
use crate::host::Host;
use crate::{Program, Sim};

pub(super) type Outcome = judge::Outcome<&'static str>;

const REFUSED: Outcome = Outcome::Silent("refused");
const TIMED_OUT: Outcome = Outcome::Silent("timed out");

/// The database's schema, as far as backends depend on it.
#[derive(Debug, Default)]
pub(super) struct Schema {
    /// The versions of the backend that need a table which is gone.
    retired: BTreeSet<u64>,
}

impl Schema {
    pub(super) fn retire(&mut self, backend: u64) {
        self.retired.insert(backend);
    }

    pub(super) fn fits(&self, backend: Version) -> bool {
        !self.retired.contains(&backend.number)
    }
}

/// Sends requests to the site.
#[derive(Debug, Default)]
pub(super) struct Visitors {
    pub(super) schema: Schema,
    /// Chooses among the tasks of a service, in turn.
    turn: usize,
}

impl Visitors {
    /// Sends one request through each node that responds. Describes one that fails.
    pub(super) fn visit(&mut self, sim: &Sim) -> Option<String> {
        self.turn += 1;
        for index in sim.hosts_where(Host::is_responsive) {
            // The proxy repeats a request that a task has refused, in the end with one in reserve.
            let tasks = [Role::Serving, Role::Reserve].map(|role| self.fronts(sim, index, role));
            let mut outcomes = tasks
                .iter()
                .flatten()
                .map(|&(node, task)| self.request_front(sim, index, node, task));

            let outcome = outcomes.find(|outcome| *outcome != REFUSED);
            if outcome.is_none_or(Outcome::is_failure) {
                return Some(format!("a visitor of n{index} gets {outcome:?}"));
            }
        }
        None
    }

    /// Does what `POST /shoal/routes/check` does on a node; `None` if that does not know the route.
    pub(super) fn check(&self, sim: &Sim, index: usize) -> Option<CheckResult> {
        sim.hosts[index].http_table.routes.first()?;
        let request = |role| {
            let (node, task) = *self.fronts(sim, index, role).first()?;
            Some(self.request_front(sim, index, node, task))
        };

        let served = request(Role::Serving).unwrap_or(REFUSED);
        let outcome = match request(Role::Gated) {
            Some(held) if matches!(served, Outcome::Status(500..)) => held,
            Some(_) | None => served,
        };
        Some(CheckResult {
            status: match outcome {
                Outcome::Status(status) => Some(status),
                Outcome::Silent(_) => None,
            },
            error: String::new(),
            is_rejected: outcome.is_failure(),
        })
    }

    /// Returns the front tasks with a role in a node's table, in the order in which it tries them.
    fn fronts(&self, sim: &Sim, index: usize, role: Role) -> Vec<(NodeId, TaskId)> {
        let mut tasks = Vec::new();
        for (_, upstream) in &sim.hosts[index].http_table.routes {
            for (task, backend) in &upstream.backends {
                if upstream
                    .rollouts
                    .get(task)
                    .copied()
                    .unwrap_or_default()
                    .role
                    == role
                {
                    tasks.push((backend.suspect, backend.node, *task));
                }
            }
        }
        self.in_turn(tasks)
    }

    /// Orders tasks for one request. Those on suspect nodes come last.
    fn in_turn(&self, mut tasks: Vec<(bool, NodeId, TaskId)>) -> Vec<(NodeId, TaskId)> {
        let first = self.turn % tasks.len().max(1);
        tasks.rotate_left(first);
        tasks.sort_by_key(|(is_suspect, ..)| *is_suspect);
        Vec::from_iter(tasks.into_iter().map(|(_, node, task)| (node, task)))
    }

    /// Returns the outcome of a request from the proxy of a host to a front task.
    pub(super) fn request_front(
        &self,
        sim: &Sim,
        from: usize,
        node: NodeId,
        task: TaskId,
    ) -> Outcome {
        let host = sim.indices[&node];
        if let Err(outcome) = connect(sim, from, host, task) {
            return outcome;
        }

        let routes = sim.hosts[host].ports.values();
        let backends = routes.flat_map(|route| &route.backends);
        let serving = backends.filter(|(_, backend)| backend.is_serving);
        let tasks = serving.map(|(task, backend)| (backend.suspect, backend.node, *task));
        let Some(&(node, task)) = self.in_turn(tasks.collect()).first() else {
            return Outcome::Status(502);
        };

        let at = sim.indices[&node];
        match connect(sim, host, at, task) {
            Ok(backend) => self.query(sim, at, Version::of(&backend.plan.spec)),
            Err(TIMED_OUT) => TIMED_OUT,
            Err(Outcome::Silent(_)) => Outcome::Status(502),
            Err(status) => status,
        }
    }

    /// Returns the response of a backend on a host that needs the database.
    fn query(&self, sim: &Sim, host: usize, backend: Version) -> Outcome {
        let mut databases = Service::Database.processes(sim).into_iter();
        let reached = databases
            .find(|&(at, _)| !sim.disks.is_hung(at) && (at == host || sim.linked(host, at)));
        let Some((_, database)) = reached else {
            return Outcome::Status(500);
        };

        let can_log_in = Version::of(&database.plan.spec).accepts == backend.password;
        Outcome::Status(if can_log_in && self.schema.fits(backend) {
            200
        } else {
            500
        })
    }
}

/// Returns the container of a task if its program takes a request from another host, or else what that request gets.
fn connect(sim: &Sim, from: usize, to: usize, task: TaskId) -> Result<&Container, Outcome> {
    if from != to && !(sim.linked(from, to) && sim.hosts[to].is_responsive()) {
        return Err(Outcome::Silent("unreachable"));
    }

    let container = sim.hosts[to].containers.get(&task);
    let container = container
        .filter(|container| container.is_listening(sim.now))
        .ok_or(REFUSED)?;
    match container.program() {
        Program::Hanging => Err(TIMED_OUT),
        Program::Failing => Err(Outcome::Status(500)),
        _ => Ok(container),
    }
}

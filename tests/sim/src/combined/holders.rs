//! Runs the real [`Executor`] on whichever peer holds the catalog lease, as the daemon does. Decides nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_control::core::RequestId;
use shoal_protocol::Time;
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::{Advance, StackChange};
use shoal_release::{Check, Executor, Observation, Work};

use super::stack::{ROUTE, STACK};
use super::visitors::Visitors;
use crate::{Sim, trace};

/// The task of each daemon that carries out the release. A stalled one may outlast its lease.
#[derive(Debug, Default)]
pub(super) struct Holders {
    by_host: BTreeMap<usize, Runner>,
}

#[derive(Debug, Default)]
struct Runner {
    /// The life of its daemon.
    life: u64,
    executor: Executor,
    /// The write that has no response yet.
    request: Option<(RequestId, Write)>,
}

impl Holders {
    /// Lets each holder take steps until it has to wait, but not beyond `end`. `on_step` gets each step as it is sent, with
    /// the host of its holder.
    pub(super) fn run(
        &mut self,
        sim: &mut Sim,
        visitors: &Visitors,
        end: Time,
        mut on_step: impl FnMut(&mut Sim, usize, &Advance),
    ) {
        for host in 0..sim.len() {
            while sim.now < end
                && let Some((request, write)) = self.step(sim, host, visitors)
            {
                if let Write::Stack { change, .. } = &write
                    && let StackChange::Advance(advance) = &**change
                {
                    on_step(sim, host, advance);
                }
                // A refusal is immediate, and must not be repeated within the same instant.
                sim.run_for(Duration::from_millis(10));
                sim.run_until(end.since(sim.now), |sim| sim.response(request).is_some());
            }
        }
    }

    /// Returns the write that a host has sent, if it has.
    fn step(
        &mut self,
        sim: &mut Sim,
        host: usize,
        visitors: &Visitors,
    ) -> Option<(RequestId, Write)> {
        let life = sim.hosts[host].life;
        self.by_host
            .retain(|other, runner| *other != host || runner.life == life);
        if !sim.hosts[host].is_responsive() {
            return None;
        }
        let Some((observation, now)) = observe(sim, host) else {
            self.by_host.remove(&host);
            return None;
        };

        trace::at(sim.now.0, host);
        let runner = self.by_host.entry(host).or_insert_with(|| Runner {
            life,
            ..Runner::default()
        });
        if let Some((request, _)) = &runner.request {
            runner.executor.on_written(sim.response(*request)?);
            runner.request = None;
        }

        let checks = BTreeMap::from([(
            ROUTE.to_owned(),
            Check::new(now, visitors.check(sim, host), None),
        )]);
        match runner.executor.step(&observation, &checks, now) {
            Work::Write(write) => runner.request = Some((sim.request(host, write.clone()), write)),
            Work::Pull(_) => runner.executor.on_pulled(Ok(())),
            Work::Wait => {}
        }
        runner.request.clone()
    }
}

/// Returns what a host knows of the running release if it has to carry that out, and its time.
fn observe(sim: &Sim, host: usize) -> Option<(Observation, Time)> {
    let host = &sim.hosts[host];
    let now = host.clock(sim.now()).time;
    let mut observation = host.control()?.observe_release(STACK, now)?;
    if let Some(bug) = sim.options.bug {
        bug.distort_states(&mut observation.states);
    }
    Some((observation, now))
}

//! Load balancer: chooses the backend for each new connection to a published port (power of two choices), and ejects
//! backends that fail.
//!
//! One [`Balancer`] serves one port. Its caller has to report every connection that it opens, ends or fails to open.
//! The balancer does not know how backends are reached and does not judge nodes: the route tells which nodes are
//! suspect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::{Rng, RngExt};
use shoal_protocol::{NodeId, TaskId, Time};

use crate::routes::{Backend, Route};

/// Time for which a backend is ejected after its first failure; each further failure doubles it.
pub const EJECTION_MIN: Duration = Duration::from_secs(1);

/// Upper bound on the time for which a backend is ejected.
pub const EJECTION_MAX: Duration = Duration::from_secs(10);

/// The load and the failures of one port's backends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balancer {
    backends: BTreeMap<TaskId, BackendState>,
}

/// The load and the failures of one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct BackendState {
    /// Connections that are open or being opened.
    open: u32,
    /// Number of ejections since the last successful connection.
    ejections: u32,
    /// End of the present ejection.
    ejected_until: Option<Time>,
}

/// The preference class of a backend; lower classes are used first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Healthy,
    Ejected,
    Suspect,
    SuspectAndEjected,
}

impl Balancer {
    /// Chooses a backend of `route` that is not in `tried`, or returns `None` if there is none.
    ///
    /// Draws two of the most usable backends, with replacement, and takes the one with fewer connections. On a tie a
    /// backend on `here` wins, then the one drawn first, so that equal backends get equal shares. Drawing with
    /// replacement also sends some connections of an idle port to remote backends. Backends on suspect nodes come last,
    /// after ejected ones, so ejections never leave a port without backends.
    pub fn choose(
        &self,
        route: &Route,
        here: NodeId,
        tried: &BTreeSet<TaskId>,
        rng: &mut impl Rng,
        now: Time,
    ) -> Option<TaskId> {
        let candidates = || {
            let untried = route
                .backends
                .iter()
                .filter(|(task, _)| !tried.contains(task));
            untried.map(|(task, backend)| (self.tier(*task, backend, now), *task, backend))
        };
        let best = candidates().map(|(tier, ..)| tier).min()?;
        let usable: Vec<_> = candidates()
            .filter(|(tier, ..)| *tier == best)
            .map(|(_, task, b)| (task, b))
            .collect();
        let mut draw = || usable[rng.random_range(0..usable.len())];
        let rank = |(task, backend): (TaskId, &Backend)| (self.open(task), backend.node != here);
        let first = draw();
        let second = draw();
        Some(if rank(second) < rank(first) {
            second.0
        } else {
            first.0
        })
    }

    /// Counts a connection that is being opened to `task`.
    pub fn opening(&mut self, task: TaskId) {
        let state = self.backends.entry(task).or_default();
        state.open = state.open.saturating_add(1);
    }

    /// Removes a connection that [`Balancer::opening`] counted, because it ended or could not be opened.
    pub fn closed(&mut self, task: TaskId) {
        if let Some(state) = self.backends.get_mut(&task) {
            state.open = state.open.saturating_sub(1);
        }
    }

    /// Records that `task` accepted a connection, which clears its failures.
    pub fn connected(&mut self, task: TaskId) {
        if let Some(state) = self.backends.get_mut(&task) {
            state.ejections = 0;
            state.ejected_until = None;
        }
    }

    /// Ejects `task` because a connection to it failed or took too long. Returns false if it was ejected already:
    /// failures during an ejection do not extend it.
    pub fn failed(&mut self, task: TaskId, now: Time) -> bool {
        let state = self.backends.entry(task).or_default();
        if state.ejected_until.is_some_and(|until| now < until) {
            return false;
        }
        state.ejected_until = Some(now + ejection_time(state.ejections));
        state.ejections = state.ejections.saturating_add(1);
        true
    }

    /// Forgets backends that are not in `route` any more and have no connections left.
    pub fn retain(&mut self, route: &Route) {
        self.backends
            .retain(|task, state| state.open > 0 || route.backends.contains_key(task));
    }

    /// Returns the number of connections that are open or being opened to `task`.
    pub fn open(&self, task: TaskId) -> u32 {
        self.backends.get(&task).map_or(0, |state| state.open)
    }

    /// Returns whether `task` is ejected at the moment.
    pub fn is_ejected(&self, task: TaskId, now: Time) -> bool {
        let until = self
            .backends
            .get(&task)
            .and_then(|state| state.ejected_until);
        until.is_some_and(|until| now < until)
    }

    fn tier(&self, task: TaskId, backend: &Backend, now: Time) -> Tier {
        match (backend.suspect, self.is_ejected(task, now)) {
            (false, false) => Tier::Healthy,
            (false, true) => Tier::Ejected,
            (true, false) => Tier::Suspect,
            (true, true) => Tier::SuspectAndEjected,
        }
    }
}

fn ejection_time(ejections: u32) -> Duration {
    EJECTION_MIN
        .saturating_mul(1u32.checked_shl(ejections).unwrap_or(u32::MAX))
        .min(EJECTION_MAX)
}

#[cfg(test)]
mod tests;

//! Load balancer: tracks the load and the failures of a published port's backends, from which [`shoal_balancer`]
//! chooses one for each new connection.
//!
//! One [`Balancer`] serves one port. Its caller has to report every connection that it opens, closes or fails to open.
//! The balancer does not know how backends are reached and does not track the health of nodes: the route says which
//! nodes are suspect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;
use shoal_balancer::{Candidate, Tier, ejection_time};
use shoal_protocol::{NodeId, TaskId, Time};

use crate::network::routes::{Backend, Route};

/// The delay that each open connection is assumed to cause, as a port does not see responses. A backend that is 100 ms
/// away is used once a nearby one has ten more connections.
const DELAY_PER_CONNECTION: Duration = Duration::from_millis(10);

/// A backend is overdue while a connection has waited this long for its first byte. Then it may be hung or queueing, so
/// its distance is no advantage.
const FIRST_BYTE_OVERDUE: Duration = Duration::from_millis(250);

/// The load and the failures of one port's backends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balancer {
    backends: BTreeMap<TaskId, BackendState>,
}

/// The load and the failures of one backend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct BackendState {
    /// Connections that are open or being opened.
    open: u32,
    /// The number of connections that wait for their first byte, by the time at which they started waiting.
    waiting: BTreeMap<Time, u32>,
    /// Number of ejections since the last successful connection.
    ejections: u32,
    /// End of the current ejection.
    ejected_until: Option<Time>,
}

impl Balancer {
    /// Chooses a backend of `route` that is not in `tried`, or returns `None` if there is none. `distances` has the
    /// round-trip times to other nodes.
    pub fn choose(
        &self,
        route: &Route,
        here: NodeId,
        distances: &BTreeMap<NodeId, Duration>,
        tried: &BTreeSet<TaskId>,
        rng: &mut impl Rng,
        now: Time,
    ) -> Option<TaskId> {
        let untried: Vec<_> = route
            .backends
            .iter()
            .filter(|(task, backend)| backend.is_serving && !tried.contains(task))
            .collect();

        let describe = |&(&task, backend): &(&TaskId, &Backend)| {
            Some(Candidate {
                tier: self.tier(task, backend, now),
                load: self.open(task),
                is_local: backend.node == here,
                distance: distances.get(&backend.node).copied().unwrap_or_default(),
                latency: self.latency(task, now),
            })
        };

        shoal_balancer::choose(&untried, describe, rng).map(|(task, _)| **task)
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

    /// Records that an open connection waits for its first byte from `task`.
    pub fn start_waiting(&mut self, task: TaskId, now: Time) {
        if let Some(state) = self.backends.get_mut(&task) {
            *state.waiting.entry(now).or_default() += 1;
        }
    }

    /// Ends a wait that began at `since`, because the byte has arrived or the connection has ended.
    pub fn stop_waiting(&mut self, task: TaskId, since: Time) {
        let Some(state) = self.backends.get_mut(&task) else {
            return;
        };
        if let Some(count) = state.waiting.remove(&since)
            && count > 1
        {
            state.waiting.insert(since, count - 1);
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

    /// Forgets backends that are no longer in `route` and have no connections left.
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

    /// Returns the assumed latency of a backend, or `None` if it is overdue.
    fn latency(&self, task: TaskId, now: Time) -> Option<Duration> {
        if let Some(state) = self.backends.get(&task)
            && let Some((oldest, _)) = state.waiting.first_key_value()
            && now.since(*oldest) >= FIRST_BYTE_OVERDUE
        {
            return None;
        }
        Some(DELAY_PER_CONNECTION.saturating_mul(self.open(task).saturating_add(1)))
    }

    fn tier(&self, task: TaskId, backend: &Backend, now: Time) -> Tier {
        Tier::new(backend.suspect, self.is_ejected(task, now))
    }
}

#[cfg(test)]
mod tests;

//! Decides when the jobs that follow the ingress nodes run, and with which addresses.
//!
//! The job's record has the addresses of its last run, so a new holder of the catalog lease repeats nothing and misses
//! nothing. Only the debouncing and the backoff are in memory. The end of a run is tracked as for any schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT};
use shoal_protocol::spec::schedule::{self, trigger_of};
use shoal_protocol::value::UnfitnessKind;
use shoal_protocol::write::Write;
use shoal_protocol::{NodeId, ServiceId, Time};
use tracing::info;

use crate::limits::backoff;
use crate::membership::fitness;
use crate::membership::view::Health;
use crate::network::http::addresses;
use crate::state::store::Store;

/// Time for which an address has to be healthy, or not, before it joins or leaves the set.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Bounds on the backoff after a failed run.
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// The in-memory state of one term of the catalog lease.
#[derive(Debug, Default)]
pub(crate) struct Trigger {
    /// The state of each address, and the time of its last change. Each address settles separately, so a node that
    /// flaps does not keep a dead one in the set.
    addresses: BTreeMap<IpAddr, (State, Time)>,
    retries: BTreeMap<ServiceId, Retry>,
}

/// An address that several nodes share has the highest of their states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// Its machine has announced its shutdown, so there is nothing to wait for.
    Withdrawn,
    Down,
    Uncertain,
    Up,
}

#[derive(Debug, Default)]
struct Retry {
    count: u32,
    due: Option<Time>,
}

impl Trigger {
    /// Returns the writes that start the runs which are due.
    pub(crate) fn poll(
        &mut self,
        store: &Store,
        health: impl Fn(NodeId) -> Health,
        now: Time,
    ) -> Vec<Write> {
        let jobs: Vec<_> = store
            .services()
            .filter(|(_, _, spec)| {
                trigger_of(spec) == Some(schedule::Trigger::IngressNodes)
                    && !spec.mode.kind().is_suspended()
            })
            .filter_map(|(id, job, _)| Some((id, job, job.runs.as_ref()?)))
            .collect();
        if jobs.is_empty() {
            *self = Self::default();
            return Vec::new();
        }

        self.observe(states(store, health), now);
        self.retries.retain(|failed, _| {
            jobs.iter()
                .any(|(id, _, runs)| id == failed && runs.is_failing)
        });

        let mut writes = Vec::new();
        for (id, job, runs) in jobs {
            let addresses = self.settled(&job.ingress_nodes, now);
            if addresses.is_empty() || runs.active().is_some() {
                continue;
            }

            let cause = if addresses != job.ingress_nodes {
                "the ingress nodes have changed"
            } else if job.run_index() < job.index {
                // Both are positions in the catalog: the spec was written after the last run, or there was no run.
                "the job has changed"
            } else if runs.is_failing && self.retries.entry(id).or_default().take(now) {
                "its last run failed"
            } else {
                continue;
            };
            info!(service = %id, ?addresses, cause, "running a job that follows the ingress nodes");
            writes.push(Write::RunForIngressNodes { id, addresses });
        }
        writes
    }

    fn observe(&mut self, states: BTreeMap<IpAddr, State>, now: Time) {
        self.addresses
            .retain(|address, (before, _)| states.get(address) == Some(before));
        for (address, state) in states {
            self.addresses.entry(address).or_insert((state, now));
        }
    }

    /// Returns the set of addresses that succeeds `last`. An address that has not settled stays in or out as it was.
    fn settled(&self, last: &[IpAddr], now: Time) -> Vec<IpAddr> {
        let last = BTreeSet::from_iter(last);
        let mut next = Vec::new();
        for (address, &(state, since)) in &self.addresses {
            let is_in = if state == State::Uncertain || now.since(since) < SETTLE_TIME {
                last.contains(address)
            } else {
                state == State::Up
            };
            if is_in && state != State::Withdrawn {
                next.push(*address);
            }
        }
        next
    }
}

impl Retry {
    /// Returns true once the backoff that began with the first call has expired.
    fn take(&mut self, now: Time) -> bool {
        let delay = backoff::exponential(RETRY_MIN, RETRY_MAX, self.count);
        if now < *self.due.get_or_insert(now + delay) {
            return false;
        }

        self.count = self.count.saturating_add(1);
        self.due = None;
        true
    }
}

/// Returns the state of each address of the ingress nodes. A node that cannot open port 80 or 443 counts as down.
fn states(store: &Store, health: impl Fn(NodeId) -> Health) -> BTreeMap<IpAddr, State> {
    let mut states = BTreeMap::new();
    for (node, address) in addresses::of_ingress_nodes(store) {
        let lacks_port = store.node_status(node).is_some_and(|status| {
            status.port_errors.contains_key(&HTTP_PORT)
                || status.port_errors.contains_key(&HTTPS_PORT)
        });
        let is_leaving = fitness::unfitness(store, node)
            .is_some_and(|unfitness| unfitness.kind == UnfitnessKind::ShuttingDown);
        let state = match health(node) {
            _ if is_leaving => State::Withdrawn,
            Health::Alive if lacks_port => State::Down,
            Health::Alive => State::Up,
            Health::Failed | Health::Left => State::Down,
            Health::Unknown
            | Health::Suspect
            | Health::Restarting { .. }
            | Health::Incompatible => State::Uncertain,
        };

        let shared = states.entry(address).or_insert(state);
        *shared = state.max(*shared);
    }
    states
}

#[cfg(test)]
mod tests {
    use super::State::{Down, Uncertain, Up, Withdrawn};
    use super::*;

    #[test]
    fn each_address_settles_by_itself() {
        let address = |host: u8| IpAddr::from([192, 0, 2, host]);
        let mut trigger = Trigger::default();
        let mut set = Vec::new();

        for (name, second, states, want) in [
            ("nothing has settled", 0, [Up, Up, Up], &[][..]),
            ("all have", 5, [Up, Up, Up], &[1, 2, 3]),
            ("one restarts", 6, [Up, Uncertain, Up], &[1, 2, 3]),
            ("for long", 30, [Up, Uncertain, Up], &[1, 2, 3]),
            ("two fail", 31, [Up, Down, Down], &[1, 2, 3]),
            ("one of them flaps", 34, [Up, Up, Down], &[1, 2, 3]),
            ("the other leaves", 36, [Up, Down, Down], &[1, 2]),
            ("it is back", 37, [Up, Up, Up], &[1, 2]),
            ("and stays", 42, [Up, Up, Up], &[1, 2, 3]),
            ("one shuts down", 43, [Withdrawn, Up, Up], &[2, 3]),
        ] {
            let now = Time(0) + Duration::from_secs(second);
            trigger.observe((1..=3).map(address).zip(states).collect(), now);
            set = trigger.settled(&set, now);
            assert_eq!(
                set,
                Vec::from_iter(want.iter().copied().map(address)),
                "{name}"
            );
        }
    }
}

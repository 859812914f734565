//! The time-driven writes of the catalog lease's holder: the steps of scheduled jobs and of rebalancing, and the
//! expiry of holds and of the records of stacks.

use shoal_protocol::write::stack::StackChange;
use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::write::Write;
use shoal_protocol::write::handover::{HOLD_EXPIRY, Hold, HoldStep};
use shoal_protocol::{Level, NodeId, ServiceId, Time, WallTime};

use super::requests::Requests;
use crate::membership::view::Health;
use crate::scheduler::Cluster;
use crate::scheduling::rebalance::Rebalancer;
use crate::scheduling::{releases, schedule};
use crate::state::store::Store;

/// Shortest time between two passes over the services.
const PASS_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two searches for stacks to migrate, and for the records of removed ones.
const STACKS_INTERVAL: Duration = Duration::from_secs(60);

/// Upper bound on the writes of each kind in one pass. The next pass waits for their responses, so that users' writes
/// are not starved when many jobs are due at midnight.
const WRITES_MAX: usize = 32;

/// The state between two passes. It is dropped with the lease.
#[derive(Debug, Default)]
pub(crate) struct TimedWrites {
    next_pass: Time,
    next_stacks_pass: Time,
    ingress_nodes: schedule::ingress_nodes::Trigger,
    /// The hold of each service, and the time since which it has not changed.
    holds: BTreeMap<ServiceId, (Hold, Time)>,
    pub(crate) rebalancer: Rebalancer,
}

impl TimedWrites {
    /// Requests the steps that are due. `agreed` is the time of day on which the voters agree.
    pub(crate) fn request(
        &mut self,
        store: &Store,
        cluster: impl FnOnce() -> Cluster,
        health: impl Fn(NodeId) -> Health,
        agreed: Option<WallTime>,
        requests: &mut Requests,
        now: Time,
    ) {
        if now < self.next_pass || requests.has_waiting(is_timed_write) {
            return;
        }
        self.next_pass = now + PASS_INTERVAL;

        if store.has_outdated_level() {
            requests.add_internal(Write::RaiseLevel { to: Level::CURRENT }, now);
        }

        let runs = self.ingress_nodes.poll(store, &health, now);
        for write in runs.into_iter().take(WRITES_MAX) {
            requests.add_internal(write, now);
        }

        // This only tests whether a step is due, so the index 0 is a placeholder. The write computes the step again.
        let due_jobs = jobs_by_wait(store).filter(|&id| {
            schedule::advance(id, store, |node| health(node).is_gone(), agreed, 0).is_some()
        });
        for id in due_jobs.take(WRITES_MAX) {
            requests.add_internal(Write::AdvanceSchedule { id, now: agreed }, now);
        }

        let steps = self.rebalancer.poll(store, cluster, now);
        for write in steps.into_iter().take(WRITES_MAX) {
            requests.add_internal(write, now);
        }

        for write in self.expired_holds(store, now).into_iter().take(WRITES_MAX) {
            requests.add_internal(write, now);
        }

        // The first pass comes right after an upgrade is finished, since it migrates the stacks.
        let is_due = now >= self.next_stacks_pass && store.level() >= Level::STACK_RECORDS;
        if let Some(wall) = agreed.filter(|_| is_due) {
            let writes = Vec::from_iter(releases::upkeep(store, wall).take(WRITES_MAX));
            if writes.len() < WRITES_MAX {
                self.next_stacks_pass = now + STACKS_INTERVAL;
            }
            for write in writes {
                requests.add_internal(write, now);
            }
        }
    }

    /// Returns the writes that end the holds which belong to no release, and which nobody renews.
    fn expired_holds(&mut self, store: &Store, now: Time) -> Vec<Write> {
        let before = std::mem::take(&mut self.holds);
        let mut writes = Vec::new();
        for (id, object, spec) in store.services() {
            let Some(hold) = object
                .hold
                .filter(|hold| !releases::owns_holds(store, hold.token))
            else {
                continue;
            };
            let since = match before.get(&id) {
                Some(&(seen, since)) if seen == hold => since,
                Some(_) | None => now,
            };
            self.holds.insert(id, (hold, since));

            if now.since(since) >= HOLD_EXPIRY {
                tracing::info!(service = spec.name, "ending a hold that was not renewed");
                writes.push(Write::Hold {
                    services: vec![id],
                    token: hold.token,
                    step: HoldStep::End,
                });
            }
        }
        writes
    }
}

fn is_timed_write(write: &Write) -> bool {
    if let Write::Stack { change, .. } = write {
        return matches!(**change, StackChange::Migrate | StackChange::Forget);
    }
    matches!(
        write,
        Write::AdvanceSchedule { .. }
            | Write::RunForIngressNodes { .. }
            | Write::Rebalance { .. }
            | Write::Hold {
                step: HoldStep::End,
                ..
            }
    )
}

/// Returns the scheduled jobs. The one that has waited longest comes first, so that frequent ones cannot starve it.
fn jobs_by_wait(store: &Store) -> impl Iterator<Item = ServiceId> {
    let mut jobs: Vec<_> = store
        .services()
        .filter_map(|(id, object, _)| Some((object.runs.as_ref()?.handled_until, id)))
        .collect();
    jobs.sort_unstable();
    jobs.into_iter().map(|(_, id)| id)
}

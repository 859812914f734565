//! The writes that the holder of the catalog lease makes as time passes: the steps of schedules and of rebalancings.

use std::time::Duration;

use shoal_protocol::write::Write;
use shoal_protocol::{Level, NodeId, Time, WallTime};

use super::requests::Requests;
use crate::rebalance::Rebalancer;
use crate::schedule;
use crate::scheduler::Cluster;
use crate::store::Store;
use crate::view::Health;

/// Shortest time between two passes over the services.
const PASS_INTERVAL: Duration = Duration::from_millis(250);

/// Upper bound on the writes of each kind in one pass. The next pass follows their answers, so that users' writes get
/// their turn when many jobs are due at midnight.
const WRITES_MAX: usize = 32;

/// The state between two passes. It is dropped with the lease.
#[derive(Debug, Default)]
pub(crate) struct TimedWrites {
    next_pass: Time,
    front_doors: schedule::front_doors::Trigger,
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
        let is_step = |write: &Write| {
            matches!(
                write,
                Write::AdvanceSchedule { .. }
                    | Write::RunForFrontDoors { .. }
                    | Write::Rebalance { .. }
            )
        };
        if now < self.next_pass || requests.has_waiting(is_step) {
            return;
        }
        self.next_pass = now + PASS_INTERVAL;

        for write in self
            .front_doors
            .poll(store, &health, now)
            .into_iter()
            .take(WRITES_MAX)
        {
            requests.add_internal(write, now);
        }

        let is_down = |node| health(node).is_gone();
        let jobs = store
            .services()
            .filter_map(|(id, object, _)| Some((object.runs.as_ref()?.handled_until, id)));
        // The job that has waited longest goes first, so that frequent ones cannot starve it.
        let mut jobs: Vec<_> = jobs.collect();
        jobs.sort_unstable();
        let due = jobs
            .into_iter()
            .filter(|(_, id)| schedule::advance(*id, store, is_down, agreed, 0).is_some());
        due.take(WRITES_MAX).for_each(|(_, id)| {
            requests.add_internal(Write::AdvanceSchedule { id, now: agreed }, now)
        });
        if store.level() >= Level::REBALANCING {
            let steps = self.rebalancer.poll(store, cluster, now);
            steps
                .into_iter()
                .take(WRITES_MAX)
                .for_each(|write| requests.add_internal(write, now));
        }
    }
}

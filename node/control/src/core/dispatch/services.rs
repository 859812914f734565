//! Supplies schedules and rebalancing with their inputs from other parts: the lease, the voters' time and the nodes.

use shoal_protocol::docker_api::RebalanceStatus;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::{Now, ServiceId};

use crate::core::Control;
use crate::core::catalog::timed_writes::TimedWrites;
use crate::core::shard::planner;
use crate::scheduling::rebalance;
use crate::scheduling::schedule;
use crate::status::alerts;
use crate::status::findings::Findings;

impl Control {
    /// Returns the state of a service's rebalancing or, if none is active, the moves that one would make.
    pub fn rebalance_status(&self, service: ServiceId) -> RebalanceStatus {
        rebalance::status(service, self.store(), || {
            planner::cluster(self.store(), &self.nodes)
        })
    }

    /// Adds the findings of `shoal status` about schedules, the spread of replicas, and alerts.
    pub fn check_services(&self, now: Now, findings: &mut Findings) {
        schedule::check(self.store(), now.wall, findings);
        rebalance::check(
            self.store(),
            || planner::cluster(self.store(), &self.nodes),
            findings,
        );
        alerts::check(self.store(), now.wall, findings);
    }

    /// Requests the steps that are due, if this node holds the catalog lease.
    pub(in crate::core) fn request_timed_writes(&mut self, now: Now) {
        if self.writable_epoch(LeaseId::CATALOG, now.time).is_none() {
            self.timed_writes = TimedWrites::default();
            return;
        }

        let store = self.replica.store();
        let agreed = self.clocks.agreed(self.me, self.leadership.voters(), now);
        self.timed_writes.request(
            store,
            || planner::cluster(store, &self.nodes),
            |node| self.nodes.health(node),
            agreed,
            &mut self.requests,
            now.time,
        );
    }
}

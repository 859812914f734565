//! Supplies schedules, rebalancing and releases with their inputs from other parts: the lease, the voters' time and the nodes.

use shoal_protocol::stack::Part;
use std::collections::BTreeSet;

use shoal_protocol::docker_api::{RebalanceStatus, ServiceStates};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Now, ServiceId, Time};
use shoal_release::Observation;

use crate::core::Control;
use crate::core::catalog::timed_writes::TimedWrites;
use crate::core::shard::planner;
use crate::membership::view::Health;
use crate::scheduling::orchestrator::REPORTS_TRUSTED_AFTER;
use crate::scheduling::rebalance;
use crate::scheduling::schedule;
use crate::scheduling::service_state::View;
use crate::state::stacks;
use crate::status::alerts;
use crate::status::findings::Findings;

impl Control {
    /// Returns the facts by which a release judges the services that `is_selected` accepts.
    pub fn service_states(
        &self,
        is_selected: impl Fn(ServiceId, &ServiceSpec) -> bool,
        now: Time,
    ) -> ServiceStates {
        let is_current = |node| {
            let since = self.nodes.alive_since(node);
            self.nodes.health(node) == Health::Alive
                && since.is_none_or(|since| now >= since + REPORTS_TRUSTED_AFTER)
        };
        let view = View {
            store: self.store(),
            health: &|node| self.nodes.health(node),
            is_current: &is_current,
        };

        let selected = self
            .store()
            .services()
            .filter(|(id, _, spec)| is_selected(*id, spec));
        ServiceStates {
            has_quorum: self.has_quorum(now),
            services: selected.filter_map(|(id, ..)| view.service(id)).collect(),
        }
    }

    /// Returns the releases that this node has to carry out, each as the name of its stack and its identifier. That is the
    /// job of the holder of the catalog lease, because it has all writes.
    pub fn releases_to_run(&self, now: Time) -> BTreeSet<(String, u64)> {
        if self.writable_epoch(LeaseId::CATALOG, now).is_none() {
            return BTreeSet::new();
        }
        let stacks = self.store().stacks();
        stacks
            .filter_map(|record| Some((record.name.clone(), record.running()?.request.id)))
            .collect()
    }

    /// Returns what the next step of a stack's release is decided by; `None` unless this node has to carry one out.
    pub fn observe_release(&self, stack: &str, now: Time) -> Option<Observation> {
        self.writable_epoch(LeaseId::CATALOG, now)?;
        let store = self.store();
        let record = store
            .stack(stack)
            .filter(|record| record.running().is_some())?;
        Some(Observation {
            stack: stacks::with_parts(store, record, [Part::Plan, Part::Rollback]),
            states: self.service_states(|_, spec| spec.stack() == Some(stack), now),
        })
    }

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
        alerts::check(self.store(), findings);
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

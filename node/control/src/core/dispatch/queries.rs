//! The public queries of [`Control`], each delegated to the part that owns the data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::catalog::Position;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, Now, TaskId, Time, WallTime};

use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::Roles;
use crate::core::node::{drain_status, handover};
use crate::core::recovery::{self, Recovered};
use crate::core::shard::planner;
use crate::core::telemetry::TelemetryBatch;
use crate::core::{Control, diagnostics, keys};
use crate::lease::Leases;
use crate::membership::drain::DrainStatus;
use crate::membership::fitness;
use crate::network::overlay::Attachment;
use crate::scheduling::forecast::Scene;
use crate::state::stale_state::lineage_switch::LostChanges;
use crate::state::store::Store;
use crate::status::findings::{Findings, Problem};

impl Control {
    /// Returns the replicated state as this node knows it.
    pub fn store(&self) -> &Store {
        self.replica.store()
    }

    /// Returns the other nodes as this node sees them: their connections, addresses and health.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns the leases and the voters, as far as this node knows them.
    pub fn leases(&self) -> &Leases {
        self.leadership.leases()
    }

    /// Returns the status that this node reports of itself.
    pub fn local_status(&self) -> &NodeStatus {
        self.status.get()
    }

    /// Returns the roles in which nodes act.
    pub fn roles(&self) -> Roles<'_> {
        Roles::new(self.replica.store(), &self.nodes, self.leadership.voters())
    }

    /// Returns the ID of this node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the role in which this node acts.
    pub fn role(&self) -> Role {
        self.roles().role_of(self.me)
    }

    /// Returns the changes that this node had and that were lost in recoveries.
    pub fn lost_changes(&self) -> Option<&LostChanges> {
        self.replica.lineage_switch().lost_changes()
    }

    /// Returns whether this node was removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Returns the number of events that left decisions for the next event. It should stay 0.
    pub fn unsettled_events(&self) -> u64 {
        self.unsettled
    }

    /// Returns whether a majority of the voters was reachable recently. A node that does not contact the voters relies
    /// on their health instead.
    pub fn has_quorum(&self, now: Time) -> bool {
        if self.disks_prevent_quorum() {
            return false;
        }
        if self.contacts_voters() {
            return self.leases().has_quorum(now);
        }
        !self.leases().voters().members.is_empty() && self.nodes.hears_majority()
    }

    /// Returns whether failed disks leave too few of the live voters able to vote.
    pub(in crate::core) fn disks_prevent_quorum(&self) -> bool {
        fitness::disks_prevent_quorum(self.store(), self.leases().voters(), |voter| {
            self.nodes.is_alive(voter)
        })
    }

    /// Returns whether this node asks the voters for leases. Workers do not, nor do the spokes of a star.
    pub(in crate::core) fn contacts_voters(&self) -> bool {
        self.role() == Role::Manager && !self.nodes.is_spoke()
    }

    /// Returns a snapshot of the inputs of a forecast, because a forecast takes too long for the event loop.
    pub fn scene(&self, now: Now) -> Scene {
        Scene {
            store: self.store().clone(),
            cluster: planner::cluster(self.store(), &self.nodes),
            voters: self.leases().voters().clone(),
            topology: self.nodes.topology().clone(),
            indirect: BTreeSet::new(),
            inventories: BTreeMap::new(),
            now,
        }
    }

    /// Returns the epoch of a lease if this node holds it and has caught up, so that it may write under the lease.
    pub fn writable_epoch(&self, lease: LeaseId, now: Time) -> Option<u64> {
        self.leadership
            .writable_epoch(lease, self.replica.store(), now)
    }

    /// Returns the median of the voters' clocks, which a minority of wrong clocks cannot skew.
    pub fn cluster_time(&self, now: Now) -> WallTime {
        let voters = &self.leases().voters().members;
        let mut times: Vec<_> = voters
            .iter()
            .map(|voter| self.clocks.time_of(*voter, now.wall))
            .collect();
        times.sort();
        times.get(times.len() / 2).copied().unwrap_or(now.wall)
    }

    /// Returns the position up to which this node has every write of the catalog.
    pub fn applied(&self) -> Position {
        self.replica.applied()
    }

    /// Returns the last digest that a node sent, or this node's current digest for this node itself.
    pub fn digest_of(&self, node: NodeId) -> Option<u128> {
        if node == self.me {
            Some(self.replica.store().digest())
        } else {
            self.sessions.digest_of(node)
        }
    }

    /// Returns the longest time for which the replicated state of a connected node has differed from this node's state.
    pub fn diverged_for(&self, now: Time) -> Duration {
        self.sessions.disagrees_for(now)
    }

    /// Returns the reason why this node's disk accepts no records, or `None` if it accepts them.
    pub fn storage_refusal(&self) -> Option<&str> {
        self.outbox.disk_errors().full()
    }

    /// Returns the addresses that are reserved for a standalone container, or the reason why it has to wait. `None` if
    /// the reservation does not exist, or no longer does.
    pub fn reserved(&self, id: TaskId) -> Option<&Result<Vec<Attachment>, String>> {
        self.tasks.reserved(id)
    }

    /// Returns the state with which this node would continue alone. `answering` are the nodes that responded when they
    /// were dialled for this purpose, which is needed because a daemon that has just started has no contact yet.
    pub fn recover(
        &self,
        answering: &BTreeSet<NodeId>,
        now: Now,
        random: u64,
    ) -> Result<Recovered, WriteError> {
        self.may_recover(answering, now)?;
        recovery::begin_lineage(
            &self.replica,
            self.leases(),
            &self.clocks,
            BTreeSet::new(),
            now,
            random,
        )
    }

    /// Fails if this node is not a manager, or if a majority of the voters responds.
    pub fn may_recover(&self, answering: &BTreeSet<NodeId>, now: Now) -> Result<(), WriteError> {
        recovery::check_allowed(self.store(), &self.nodes, self.leases(), answering, now)
    }

    /// Returns the initial state of the lineage that [`crate::core::Action::BeginLineage`] requests.
    pub fn supersede_strays(&self, now: Now, random: u64) -> Result<Recovered, WriteError> {
        let strays = self.strays.to_supersede();
        if strays.is_empty() || !self.leadership.decides_alone(self.store(), now.time) {
            return Err(WriteError::NoQuorum(
                "failed to start a new lineage: this node no longer orders writes alone".to_owned(),
            ));
        }

        recovery::begin_lineage(
            &self.replica,
            self.leases(),
            &self.clocks,
            strays.clone(),
            now,
            random,
        )
    }

    /// Returns the facts that decide whether this node is drained before it stops, and whether the drain is complete.
    /// Its tasks and the other nodes are only counted if it is `leaving`, because this is called after every event.
    pub fn drain_status(&self, leaving: bool) -> DrainStatus {
        drain_status::compute(
            self.store(),
            &self.nodes,
            leaving,
            // This query is not given the time, so the next tick stands in for it.
            self.requests.are_refused(self.next_tick),
        )
    }

    /// Returns the number of tasks that are still moving to other nodes after [`crate::core::Event::ShuttingDown`].
    /// None move without a quorum.
    pub fn tasks_to_hand_over(&self) -> usize {
        if !self.nodes.hears_majority() || self.disks_prevent_quorum() {
            return 0;
        }
        handover::pending(self.store(), self.me)
    }

    /// Returns whether no other manager has the current managers' key. A manager that is down or has not reported its
    /// status counts as having it.
    pub fn is_key_lost(&self) -> bool {
        keys::is_key_lost(self.store(), &self.nodes)
    }

    /// Returns whether keys have to be rotated, or a live member still has a certificate of a former root.
    pub fn is_rotation_under_way(&self) -> bool {
        keys::is_rotation_under_way(self.store(), &self.nodes)
    }

    /// Returns the message for operators if a key rotation is overdue.
    pub fn overdue_rotation(&self, now: Time) -> Option<String> {
        self.key_rotation
            .overdue_rotation(self.store(), self.leases(), now)
    }

    /// Returns the telemetry that was collected since the last call.
    pub fn take_telemetry(&mut self) -> TelemetryBatch {
        let mut telemetry = std::mem::take(&mut self.outbox.telemetry);
        telemetry.counts.renewals = self.leadership.take_renewals();
        telemetry.counts.suspicions_refuted = self.nodes.take_refuted();
        telemetry
    }

    /// Returns a warning for each current problem of this node.
    pub fn warnings(&self) -> Vec<String> {
        self.findings()
            .problems
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    /// Returns the current problems of this node.
    pub fn findings(&self) -> Findings {
        let store = self.store();
        let mut findings = Findings::default();

        let vote_warning = self
            .rollback
            .warning()
            .or_else(|| diagnostics::lagging_voter(self.leases()));
        findings.local("vote", vote_warning);
        let is_outdated = self.topology.is_level_outdated(store);
        findings.local("level", is_outdated.then(diagnostics::outdated_level));
        findings.local("disk", self.outbox.disk_errors().warning());
        findings.local("values", self.replica.refused_values());
        for message in diagnostics::unreadable_records(store) {
            findings.problem("records", message);
        }

        for node in self.nodes.reached_by_others() {
            findings.problem(
                format!("{}{node}", Problem::NODE),
                diagnostics::unreachable_node(node, store),
            );
        }
        for message in self.clocks.differences(self.me, store) {
            findings.problem("clocks", message);
        }

        for message in self.strays.warnings(store) {
            findings.problem("lineages", message);
        }
        findings.local("lost-changes", self.replica.lineage_switch().warning());
        findings
    }
}

//! Propagates the effects of an event from part to part, in rounds, until nothing changes.

use std::collections::BTreeSet;

use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now};
use tracing::debug;

use crate::core::Control;
use crate::core::bootstrap::voters_stamp;
use crate::core::event::{Action, PersistBatch};
use crate::core::membership::roles::Roles;
use crate::core::node::tasks::skip_drain_if_last;
use crate::core::outbox::AfterPersist;
use crate::core::shard::lease_handover;
use crate::core::shard::planner::Reconciled;
use crate::core::telemetry::Notice;
use crate::lease;
use crate::membership::view::{self, Health};
use crate::state::stale_state::disk_trust::DiskTrust;
use crate::task::AgentAction;

/// Upper bound on the rounds for one event. The next event continues the remaining work.
const ROUNDS_MAX: usize = 8;

impl Control {
    /// Runs rounds until nothing changes, then flushes the outgoing records.
    pub(in crate::core) fn settle(&mut self, now: Now) {
        // This converges, because each round consumes its causes and the replicated state only moves forward.
        let is_settled = (0..ROUNDS_MAX).any(|_| !self.run_round(now));
        if !is_settled {
            self.unsettled += 1;
            tracing::debug!(
                "decisions did not settle within one event; the next event continues them"
            );
        }

        let roles = Roles::new(self.replica.store(), &self.nodes, self.leadership.voters());
        self.follower.update(
            &self.nodes,
            |node| roles.is_manager(node) && !self.strays.ignores(node),
            &mut self.random,
            &mut self.sessions,
            &mut self.outbox,
            now.time,
        );

        self.update_shells(now);
        self.outbox.flush(self.nodes.connected(), now.time);
        self.relay.flush(
            self.replica.store(),
            &self.nodes,
            &mut self.outbox,
            now.time,
        );
    }

    /// Updates each stale part once. Returns whether that changed the inputs of other parts.
    fn run_round(&mut self, now: Now) -> bool {
        // Health and leases come first, as they determine what this node may write.
        let mut has_changed = self.drain_view_actions(now);
        has_changed |= self.verify_disk(now);
        has_changed |=
            self.leadership
                .update_candidates(self.replica.store(), &self.nodes, now.time);
        has_changed |= self.drain_lease_actions(now);
        has_changed |= self.claim_ready_shards();
        let version = self.leadership.voters().version;
        self.catch_up.become_voter(
            version,
            &mut self.replica,
            &mut self.sessions,
            &mut self.outbox,
            now.time,
        );

        // Users' writes.
        self.send_requests(now);
        has_changed |= self.run_proposer(now);
        if self.leadership.ready_voter_set() != self.status.votes() {
            self.publish_status();
            has_changed = true;
        }

        // The effects of changed records. Provisional tasks both depend on records and change them.
        has_changed |= self.mark_dependents(now);
        self.run_provisional(now);
        has_changed |= self.mark_dependents(now);
        has_changed |= self
            .leadership
            .update_voters(self.replica.store(), now.time);
        if self
            .leadership
            .update_holders(self.replica.store(), now.time)
        {
            // Tasks that an earlier holder assigned may be out of date.
            self.tasks.mark_stale();
            has_changed = true;
        }
        has_changed |= self.refresh_members(now);

        // Tasks and volumes: first the plans for the cluster, then what this node runs.
        has_changed |= self.reconcile(now);
        self.run_fence(now.time);
        has_changed |= self.run_volumes(now);
        has_changed |= self.run_agent(now);
        self.key_rotation.update(
            self.me,
            self.replica.store(),
            &self.leadership,
            &mut self.requests,
            &mut self.outbox,
            now,
        );

        has_changed
    }

    /// Updates the list of members from the records. Returns whether it did.
    fn refresh_members(&mut self, now: Now) -> bool {
        let was_star = self.nodes.topology().is_star();
        let is_updated = self.topology.update_members(
            self.replica.store(),
            &mut self.nodes,
            self.leadership.voters(),
            now.time,
        );
        if !is_updated {
            return false;
        }

        self.relay.mark_health();
        self.leadership.mark_candidates();
        // The paths of overlay packets differ between a star and a mesh.
        if self.nodes.topology().is_star() != was_star {
            self.traffic.mark_stale();
        }
        if self.replica.store().is_banned(self.me) {
            self.handle_removal();
        }
        true
    }

    /// Tells the shells where traffic goes and which nodes to connect to, if that may have changed.
    fn update_shells(&mut self, now: Now) {
        if self.catch_up.is_synced() {
            self.topology.expect_level();
        }

        let is_stale = self.traffic.is_stale() || self.topology.are_links_stale();
        self.is_update_deferred = is_stale && now.time < self.throttle.until();
        if !is_stale || self.is_update_deferred {
            return;
        }

        let store = self.replica.store();
        self.throttle.delay_after_scan(store.len(), now.time);

        let overlay = self
            .traffic
            .update_overlay(store, &self.nodes, &self.tasks, now);
        let routes = self.traffic.update_routes(store, &self.nodes);
        let http = self.traffic.update_http(store, &self.nodes);
        for action in [overlay, routes, http].into_iter().flatten() {
            self.outbox.push(action);
        }

        self.topology.update_links(
            store,
            &self.nodes,
            self.leadership.voters(),
            &mut self.outbox,
        );
    }

    /// Executes the actions of the view. Returns whether the health of any node changed.
    fn drain_view_actions(&mut self, now: Now) -> bool {
        let mut has_changed = false;
        while let Some(action) = self.nodes.poll_action(now) {
            match action {
                view::Action::Ping { node } => {
                    let ping = PeerMessage::Ping {
                        digest: self.replica.store().digest(),
                        clock: now.wall,
                    };
                    self.outbox.send(node, ping);
                }
                view::Action::Probe {
                    node,
                    request,
                    timeout,
                } => {
                    let address = self.nodes.address_of(node, self.replica.store());
                    self.outbox.push(Action::Probe {
                        node,
                        address,
                        request,
                        timeout,
                    });
                }
                view::Action::MeasurePath { node } => {
                    let address = self.nodes.address_of(node, self.replica.store());
                    self.outbox.push(Action::MeasurePath { node, address });
                }
                view::Action::IndirectProbe { via, node, request } => {
                    let probe = PeerMessage::Probe {
                        request,
                        target: node,
                    };
                    self.outbox.send(via, probe);
                }
                view::Action::ReportSilent { node } => {
                    self.outbox
                        .broadcast(self.nodes.managers(), PeerMessage::Silent { node });
                }
                view::Action::Health { node, health } => {
                    has_changed = true;
                    self.handle_health_change(node, health, now);
                }
            }
        }
        has_changed
    }

    /// Marks everything that depends on the health of a node as stale.
    fn handle_health_change(&mut self, node: NodeId, health: Health, now: Now) {
        debug!(%node, ?health, "health changed");
        self.outbox
            .telemetry
            .changes
            .record(Key::Node(node), self.me);
        self.outbox.notify(Notice::Health { node, health });

        self.leadership.mark_candidates();
        self.traffic.mark_stale();
        self.relay.mark_health();
        self.provisional.mark_stale();

        // A suspected node keeps its tasks, and gets new ones only if no other node fits, so no service has to be
        // planned.
        if !matches!(health, Health::Suspect) {
            self.planner.mark_all();
        }
        if health.is_gone() {
            self.sessions.forget(node);
            self.timed_writes.rebalancer.note_outage(node);
        }

        let topology = self.nodes.topology();
        if health == Health::Failed && topology.is_hub(node) && topology.is_hub(self.me) {
            // Otherwise the spokes that follow that manager would learn of it only when their own links time out.
            self.outbox.broadcast(
                self.nodes.connected().keys().copied(),
                PeerMessage::Silent { node },
            );
        }

        self.requests
            .set_quorum(self.has_quorum(now.time), now.time);
    }

    /// Lets this node vote and send writes once its disk is known to be up to date. Returns whether that just happened.
    fn verify_disk(&mut self, now: Now) -> bool {
        let is_verified = self
            .rollback
            .verify(self.leadership.voters(), self.catch_up.is_synced());
        if is_verified {
            self.leadership
                .handle_lease_event(lease::Event::DiskTrust(DiskTrust::Trusted), now.time);
            // The new stamp distinguishes this start from one with the same incarnation that a disk rollback erased.
            self.publish_status();
        }
        is_verified
    }

    /// Executes the actions of the lease module. Returns whether there were any.
    fn drain_lease_actions(&mut self, now: Now) -> bool {
        let mut has_changed = false;
        while let Some(action) = self.leadership.poll_action(self.sessions.next_session_id()) {
            has_changed = true;
            match action {
                lease::Action::Send { to, message } => {
                    self.outbox.send(to, PeerMessage::Lease(message))
                }
                lease::Action::Persist { token, durable } => {
                    let batch = PersistBatch {
                        leases: Some(durable),
                        ..PersistBatch::default()
                    };
                    self.outbox.persist(batch, AfterPersist::Leases(token));
                }
                lease::Action::Acquired { lease, epoch } => {
                    debug!(%lease, epoch, "lease acquired");
                    if lease == LeaseId::CATALOG {
                        self.proposer.begin_term(epoch);
                    }
                    self.outbox.notify(Notice::LeaseAcquired { lease, epoch });
                    self.start_sync_sessions(now);
                }
                lease::Action::Lost {
                    lease,
                    epoch,
                    expired,
                } => {
                    debug!(%lease, epoch, expired, "lease lost");
                    self.outbox.notify(Notice::LeaseLost {
                        lease,
                        epoch,
                        expired,
                    });
                    if lease == LeaseId::CATALOG {
                        self.requests
                            .handle_lease_lost(&mut self.proposer, &mut self.outbox);
                    }
                }
                lease::Action::VotersChanged(voters) => self.handle_voters_changed(voters, now),
                lease::Action::CatchUp {
                    version,
                    from,
                    need,
                } => {
                    let read = self.proposer.new_read();
                    self.catch_up.join(
                        version,
                        BTreeSet::from_iter(from),
                        need,
                        read,
                        &mut self.sessions,
                    );
                }
            }
        }
        has_changed
    }

    fn handle_voters_changed(&mut self, voters: VoterSet, now: Now) {
        debug!(version = voters.version, members = ?voters.members, "voters changed");
        self.proposer.restart_read();
        self.topology.mark_members();

        let members = voters.members.iter().copied().collect();
        self.nodes
            .handle_view_event(view::Event::Voters(members), now.time);
        self.publish_voters(voters);
    }

    /// Adds a decided voter set to the replicated state. Every node that learns of the set writes an identical record,
    /// whose author is the first voter.
    pub(in crate::core) fn publish_voters(&mut self, voters: VoterSet) {
        let stamp = voters_stamp(&voters);
        if let Some(stored) = self.replica.store().stamp(&Key::Voters)
            && stored >= stamp
        {
            return;
        }
        let Some(&first) = voters.members.first() else {
            return;
        };

        let record = self.replica.put_deterministic(
            Key::Voters,
            stamp,
            first,
            &Value::Voters(voters),
            &mut self.outbox,
        );
        if let Some(record) = record
            && self.roles().is_manager(self.me)
        {
            self.outbox.queue_broadcast(record);
        }
    }

    /// Starts to use the shard leases for which this node has just caught up. Returns whether there are any.
    fn claim_ready_shards(&mut self) -> bool {
        let ready = self.leadership.become_ready();
        for &(lease, epoch) in &ready {
            debug!(%lease, epoch, "caught up with the voters; scheduling the shard");
            self.catch_up.set_synced();
            lease_handover::claim_shard(
                lease,
                epoch,
                &mut self.replica,
                &self.nodes,
                &mut self.outbox,
            );
            // A new holder plans all services, as it does not know which ones the last holder had finished.
            self.planner.mark_all();
        }
        !ready.is_empty()
    }

    /// Sends users' writes to the holder of the catalog lease.
    fn send_requests(&mut self, now: Now) {
        // A start that a disk rollback erased may have used the same request numbers.
        if self.rollback.is_unverified() {
            return;
        }

        self.requests.send_due(
            &self.leadership,
            self.replica.store(),
            &self.nodes,
            &mut self.proposer,
            &mut self.outbox,
            now.time,
        );
    }

    /// Runs the proposer, and routes its responses and its proposal. Returns whether anything changed.
    fn run_proposer(&mut self, now: Now) -> bool {
        self.proposer.set_voters(self.leadership.voters());
        let has_finished = self.finish_proposal(now);

        let (has_changed, responses) = self.proposer.propose_next(
            &self.leadership,
            &self.replica,
            &self.nodes,
            &mut self.sessions,
            &mut self.outbox,
            now,
        );
        for (origin, response) in responses {
            self.requests
                .respond(origin, Some(response), &mut self.outbox);
        }

        self.send_proposal(now);
        has_finished || has_changed
    }

    /// Commits the proposal in flight if it is decided, or aborts it if too few voters have disk space for it.
    fn finish_proposal(&mut self, now: Now) -> bool {
        let Some(decided) = self.proposer.take_decided() else {
            // An abort is a new proposal, which only the current holder may make.
            let is_held = self.leases().held(LeaseId::CATALOG, now.time).is_some();
            return is_held && self.proposer.abort_if_disks_full(&self.replica);
        };

        if decided.is_claim {
            self.leadership.set_catalog_ready();
            // Only the holder rotates keys, so this node's earlier checks left any due work undone.
            self.key_rotation.mark_stale();
        }
        if let Some((origin, response)) =
            decided.commit(&mut self.replica, &self.nodes, &mut self.outbox)
        {
            self.requests
                .respond(origin, Some(response), &mut self.outbox);
        }
        true
    }

    /// Sends the proposal in flight to the voters that have not stored it.
    fn send_proposal(&mut self, now: Now) {
        let Some((voters, append)) = self.proposer.due(now.time) else {
            return;
        };
        for voter in voters {
            if voter == self.me {
                self.handle_append(self.me, append.clone());
            } else {
                self.outbox.send(voter, PeerMessage::Append(append.clone()));
            }
        }
    }

    /// Runs the planner and requests its rollbacks. Returns whether it wrote any record.
    fn reconcile(&mut self, now: Now) -> bool {
        let Reconciled {
            has_written,
            rollbacks,
        } = self.planner.reconcile(
            &mut self.leadership,
            &mut self.replica,
            (&self.nodes, &self.clocks),
            &mut self.random,
            &mut self.outbox,
            now,
        );

        for write in rollbacks {
            self.requests.add_internal(write, now.time);
        }
        has_written
    }

    /// Tells the agent which tasks to run, and executes its actions. Returns whether there were any.
    fn run_agent(&mut self, now: Now) -> bool {
        // A node that may soon switch to a later lineage could otherwise start tasks that were replaced long ago.
        let is_synced = self.catch_up.is_synced() && !self.strays.is_undecided();
        let attached = self.tasks.update(self.replica.store(), is_synced, now);
        if attached.is_changed {
            self.traffic.mark_stale();
        }
        if let Some(demand) = attached.demand {
            self.write_local_record(Key::Demand(self.me), Value::Demand(demand));
        }

        let mut has_changed = false;
        while let Some(action) = self.tasks.poll_action() {
            has_changed = true;
            match action {
                AgentAction::Call(task, call) => {
                    let call = skip_drain_if_last(call, self.me, self.replica.store(), |node| {
                        self.nodes.reachability(node)
                    });
                    self.outbox.push(Action::Driver { task, call });
                }
                AgentAction::Adopt(task) => self.outbox.push(Action::Adopt { task }),
                AgentAction::Report(task, report) => {
                    debug!(task = %task.short(), state = ?report.state, error = report.error, "task reported");
                    self.write_local_record(
                        Key::TaskStatus(self.me, task),
                        Value::TaskReport(report),
                    );
                }
                AgentAction::Forget(_) => {}
            }
        }
        has_changed
    }

    /// Writes a record that only this node writes.
    pub(in crate::core) fn write_local_record(&mut self, key: Key, value: Value) {
        self.replica.write(
            key,
            self.status.next_stamp(),
            Some(&value),
            &mut self.outbox,
        );
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::value::NodeStatus;

    use super::*;
    use crate::core::testing::{ME, at, boot};

    /// A full disk stores only the lease state, but the write rules read the record.
    #[test]
    fn voters_that_reached_the_disk_without_their_record_get_it_at_the_next_start() {
        let mut boot = boot(NodeStatus::default());
        let voters = VoterSet {
            version: 2,
            members: vec![NodeId(2)],
            previous: vec![ME],
        };
        boot.leases.as_mut().unwrap().voters = voters.clone();
        assert_eq!(Control::new(boot, at(0)).store().voters(), Some(&voters));
    }
}

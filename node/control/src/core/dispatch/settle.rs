//! Carries out what the parts decide: the actions of the view, of the lease module and of the agent.

use shoal_protocol::lease::{LeaseId, VoterSet};
use shoal_protocol::message::PeerMessage;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now};
use tracing::debug;

use crate::core::Control;
use crate::core::bootstrap::voters_stamp;
use crate::core::event::{Action, PersistBatch};
use crate::core::node::tasks::hurry_if_alone;
use crate::core::outbox::Promise;
use crate::core::telemetry::Notice;
use crate::lease;
use crate::task::AgentAction;
use crate::view::{self, Health};

impl Control {
    /// Carries out the actions of the view. Returns whether the health of any node changed.
    pub(crate) fn carry_out_view(&mut self, now: Now) -> bool {
        let mut has_changed = false;
        while let Some(action) = self.nodes.poll_action(now) {
            match action {
                view::Action::Ping { node } => {
                    let digest = self.replica.store().digest();
                    self.outbox.send(node, PeerMessage::Ping { digest, clock: now.wall });
                }
                view::Action::Probe { node, request } => {
                    let address = self.nodes.address_of(node, self.replica.store());
                    self.outbox.push(Action::Probe { node, address, request });
                }
                view::Action::AskProbe { via, node, request } => {
                    self.outbox.send(via, PeerMessage::Probe { request, target: node });
                }
                view::Action::TellManagers { node } => {
                    self.outbox.send_all(self.nodes.managers(), PeerMessage::Silent { node });
                }
                view::Action::Health { node, health } => {
                    has_changed = true;
                    self.health_changed(node, health, now);
                }
            }
        }
        has_changed
    }

    fn health_changed(&mut self, node: NodeId, health: Health, now: Now) {
        debug!(%node, ?health, "health changed");
        self.outbox.news.changes.record(Key::Node(node), self.me);
        self.outbox.notify(Notice::Health { node, health });
        self.leadership.mark_candidates();
        self.traffic.mark();
        self.relay.mark_health();
        // A suspected node keeps its tasks, and gets new ones only if no other node fits, so no service has to be
        // planned.
        if !matches!(health, Health::Suspect) {
            self.planner.mark_all();
        }
        if health.is_gone() {
            self.repair.forget(node);
        }
        let wiring = self.nodes.wiring();
        if health == Health::Failed && wiring.is_hub(node) && wiring.is_hub(self.me) {
            // The spokes that follow that manager would hear of it only when their own links time out.
            self.outbox.send_all(self.nodes.connected().keys().copied(), PeerMessage::Silent { node });
        }
        self.requests.set_quorum(self.has_quorum(now.time), now.time);
    }

    /// Carries out the actions of the lease module. Returns whether there were any.
    pub(crate) fn carry_out_leases(&mut self, now: Now) -> bool {
        let mut has_changed = false;
        while let Some(action) = self.leadership.poll_action(self.repair.next_serial()) {
            has_changed = true;
            match action {
                lease::Action::Send { to, message } => self.outbox.send(to, PeerMessage::Lease(message)),
                lease::Action::Persist { token, durable } => {
                    let batch = PersistBatch { leases: Some(durable), ..PersistBatch::default() };
                    self.outbox.persist(batch, Promise::Leases(token));
                }
                lease::Action::Acquired { lease, epoch } => {
                    debug!(%lease, epoch, "lease acquired");
                    if lease == LeaseId::CATALOG {
                        self.proposer.begin_term(epoch);
                    }
                    self.outbox.notify(Notice::LeaseAcquired { lease, epoch });
                    self.start_comparisons(now);
                }
                lease::Action::Lost { lease, epoch, expired } => {
                    debug!(%lease, epoch, expired, "lease lost");
                    self.outbox.notify(Notice::LeaseLost { lease, epoch, expired });
                    if lease == LeaseId::CATALOG {
                        self.end_catalog_term();
                    }
                }
                lease::Action::VotersChanged(voters) => {
                    debug!(version = voters.version, members = ?voters.members, "voters changed");
                    self.proposer.read_again();
                    self.nodes.mark_members();
                    let members = voters.members.iter().copied().collect();
                    self.nodes.tell_view(view::Event::Voters(members), now.time);
                    self.publish_voters(voters);
                }
                lease::Action::CatchUp { version, from, need } => self.join_voters(version, from, need),
            }
        }
        has_changed
    }

    /// Adds a decided voter set to the replicated state. Every node that learns of it does so with an identical record,
    /// whose author is the first voter.
    pub(crate) fn publish_voters(&mut self, voters: VoterSet) {
        let stamp = voters_stamp(&voters);
        let is_new = self.replica.store().stamp(&Key::Voters).is_none_or(|stored| stored < stamp);
        let Some(&first) = voters.members.first().filter(|_| is_new) else { return };
        let record = self.replica.add_common(Key::Voters, stamp, first, &Value::Voters(voters), &mut self.outbox);
        if let Some(record) = record.filter(|_| self.roles().is_manager(self.me)) {
            self.outbox.spread(record);
        }
    }

    /// Starts to use the shard leases for which this node has just caught up. Returns whether there are any.
    pub(crate) fn use_leases(&mut self) -> bool {
        let ready = self.leadership.become_ready();
        for &(lease, epoch) in &ready {
            self.catch_up.set_synced();
            self.claim_shard(lease, epoch);
            // A new holder plans all services, as it does not know which ones the last holder had finished.
            self.planner.mark_all();
        }
        !ready.is_empty()
    }

    /// Tells the agent which tasks to run, and carries out its actions. Returns whether there were any.
    pub(crate) fn carry_out_tasks(&mut self, now: Now) -> bool {
        let is_synced = self.catch_up.is_synced() && !self.strays.is_undecided();
        let attached = self.tasks.update(self.replica.store(), is_synced, now);
        if attached.is_changed {
            self.traffic.mark();
        }
        if let Some(demand) = attached.demand {
            self.write_own(Key::Demand(self.me), Value::Demand(demand));
        }
        let mut has_changed = false;
        while let Some(action) = self.tasks.poll_action() {
            has_changed = true;
            match action {
                AgentAction::Call(task, call) => {
                    let call = hurry_if_alone(call, self.me, self.replica.store(), |node| self.nodes.health(node));
                    self.outbox.push(Action::Driver { task, call });
                }
                AgentAction::Adopt(task) => self.outbox.push(Action::Adopt { task }),
                AgentAction::Report(task, report) => {
                    debug!(task = %task.short(), state = ?report.state, error = report.error, "task reported");
                    self.write_own(Key::TaskStatus(self.me, task), Value::TaskReport(report));
                }
                AgentAction::Forget(_) => {}
            }
        }
        has_changed
    }

    /// Writes a record that only this node writes.
    pub(crate) fn write_own(&mut self, key: Key, value: Value) {
        self.replica.write(key, self.own.next_stamp(), Some(&value), &mut self.outbox);
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::value::NodeStatus;

    use super::*;
    use crate::core::testing::{ME, at, boot};

    /// A full disk takes the leases alone. Rules for writes go by the record.
    #[test]
    fn voters_that_reached_the_disk_without_their_record_get_it_at_the_next_start() {
        let mut boot = boot(NodeStatus::default());
        let voters = VoterSet { version: 2, members: vec![NodeId(2)], previous: vec![ME] };
        boot.leases.as_mut().unwrap().voters = voters.clone();
        assert_eq!(Control::new(boot, at(0)).store().voters(), Some(&voters));
    }
}

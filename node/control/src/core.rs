//! The decisions of one node as a whole: takes events, returns actions.
//!
//! [`Control`] has no policy of its own. It consists of parts, and each of them owns its state and decides alone:
//! [`crate::view`] judges which nodes are alive, [`crate::lease`] decides about leases, [`crate::store`] merges the
//! replicated state, [`crate::orchestrator`] plans services, [`crate::task`] runs this node's tasks. The parts read the
//! replicated state and each other as arguments, and put what leaves the node into the outbox.
//!
//! `Control` hands an event to the part that it is for. What follows from that is passed on from part to part until
//! nothing changes any more: a part whose inputs have changed is marked, and looks at them again in the next round.

use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::message::{AppendError, Appended, PeerMessage};
use shoal_protocol::token::{Role, RoleGrant};
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now, Time};

use crate::clock_skew::Clocks;
use crate::lease;
use crate::stale_state::disk_rollback::OwnPast;
use crate::stale_state::disk_trust::Recollection;
use crate::stale_state::stray_lineages::Strays;
use crate::task::admission::Capacity;
use crate::view::{self, Health};
use catalog::proposer::Proposer;
use catalog::requests::Requests;
use keys::Keys;
use leadership::Leadership;
use membership::topology::Topology;
use node::status::OwnStatus;
use node::tasks::Tasks;
use node::traffic::Traffic;
use outbox::{Outbox, Promise};
use replication::anti_entropy;
use replication::catch_up::CatchUp;
use replication::garbage_collector::Sweeper;
use replication::replica::Replica;
use replication::sync_sessions::Repair;
use shard::planner::Planner;
use star::follower::Following;
use star::relay::Relay;
use throttle::Pace;

pub mod bootstrap;
pub mod catalog;
mod dispatch;
pub mod event;
mod membership;
mod node;
pub mod recovery;
mod replication;
pub mod secret_access;
mod shard;
mod star;
pub mod write_rules;

mod boot;
mod diagnostics;
pub mod keys;
mod leadership;
mod outbox;
mod telemetry;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod throttle;

pub use crate::stale_state::lineage_switch::LeftBehind;
pub use boot::{Boot, Faults};
pub use event::{Action, Event, PersistBatch, RequestId, Room, Trust};
pub use membership::nodes::Nodes;
pub use membership::roles::Roles;
pub use secret_access::Withheld;
pub use telemetry::{ChangeFeed, Counts, News, Notice};

/// The decisions of one node.
#[derive(Debug)]
pub struct Control {
    me: NodeId,
    random: StdRng,

    // This node's copy of the replicated state, and what keeps it equal to that of others.
    replica: Replica,
    repair: Repair,
    catch_up: CatchUp,
    sweeper: Sweeper,

    // The other nodes, and what this one reports to them of itself.
    nodes: Nodes,
    topology: Topology,
    following: Following,
    relay: Relay,
    clocks: Clocks,
    strays: Strays,
    own: OwnStatus,
    past: OwnPast,

    // The leases and what this node does under them: it orders users' writes, plans services and replaces keys.
    leadership: Leadership,
    proposer: Proposer,
    planner: Planner,
    keys: Keys,

    // The writes of this node's users.
    requests: Requests,

    // The containers of this node, and the traffic to them.
    tasks: Tasks,
    traffic: Traffic,
    /// The pause between two looks at what the shells have to know, and whether a look waits for its end.
    pace: Pace,
    is_look_due: bool,

    // All that leaves the decisions.
    outbox: Outbox,

    next_tick: Time,
    is_removed: bool,
    /// What this node has told the others since it began to go away.
    farewell: Option<PeerMessage>,
    /// Number of events after which some decisions were left for the next event.
    unsettled: u64,
}

impl Control {
    /// Starts the decisions of a node that is a member of a cluster.
    pub fn new(boot: Boot, now: Now) -> Self {
        let replica = Replica::new(&boot);
        let mut control = Self {
            me: boot.me,
            random: StdRng::seed_from_u64(boot.seed),
            tasks: Tasks::new(&boot, replica.store()),
            past: OwnPast::new(boot.me, boot.incarnation, boot.restarted, boot.faults.no_doubt, now.time),
            strays: Strays::new(boot.me, boot.restarted, replica.store(), now),
            replica,
            repair: Repair::new(boot.faults),
            catch_up: CatchUp::new(boot.me),
            sweeper: Sweeper::new(now.time),
            leadership: Leadership::new(&boot, now.time),
            nodes: Nodes::new(boot.me, boot.granted, boot.addresses, now.time),
            topology: Topology::new(boot.mesh_limit),
            following: Following::default(),
            relay: Relay::default(),
            clocks: Clocks::default(),
            own: OwnStatus::new(boot.status, boot.incarnation),
            proposer: Proposer::new(boot.me),
            planner: Planner::new(),
            keys: Keys::default(),
            requests: Requests::new(boot.me, boot.incarnation),
            traffic: Traffic::new(boot.me, boot.serves_host_ports, now.time),
            pace: Pace::default(),
            is_look_due: false,
            outbox: Outbox::default(),
            next_tick: now.time,
            is_removed: false,
            farewell: None,
            unsettled: 0,
        };
        let voters = control.leadership.voters().members.iter().copied().collect();
        control.nodes.tell_view(view::Event::Voters(voters), now.time);
        if control.past.is_unproven() {
            control.leadership.tell_leases(lease::Event::Recollection(Recollection::Unproven), now.time);
        }
        // The disk may have taken the voters with the leases, and not their record.
        control.publish_voters(control.leadership.voters().clone());
        control.report_status();
        control.hear_of_self(now);
        control.settle(now);
        control
    }

    /// Processes one event. The resulting actions are returned by [`Control::poll_action`].
    pub fn handle_event(&mut self, event: Event, now: Now) {
        if self.is_removed {
            return;
        }
        self.nodes.run_overdue(now.time);
        // A calm node pings whenever it wakes for its leases. So the two timers fall into step, and it wakes less.
        if self.is_calm(now.time) && self.leadership.poll_timeout().is_some_and(|due| due <= now.time) {
            self.nodes.tell_view(view::Event::Tick, now.time);
            self.next_tick = now.time;
        }
        if !event.is_routine() {
            self.nodes.tell_view(view::Event::Stir, now.time);
            self.next_tick = self.next_tick.min(now.time + view::TICK_EVERY);
        }
        match event {
            Event::Tick => self.tick(now),
            Event::PeerUp { node, granted } => self.peer_up(node, granted, now),
            Event::PeerDown { node } => self.peer_down(node, now),
            Event::Message { from, message } => self.handle_message(from, message, now),
            Event::Persisted { token } => self.handle_persisted(token, now),
            Event::PersistFailed { token, error } => self.handle_persist_failed(token, error, now),
            Event::Storage(refusal) => self.outbox.set_storage(refusal),
            Event::Request { request, write } => {
                let roles = Roles::new(self.replica.store(), &self.nodes, self.leadership.voters());
                self.requests.submit(request, write, self.replica.store(), roles, &mut self.outbox, now.time);
            }
            Event::Driver { task, report } => self.tasks.handle_report(task, report, now),
            Event::Found(found) => {
                self.tasks.found(found, now);
                self.traffic.mark();
            }
            Event::Standalone(found) => {
                let places = self.tasks.found_standalone(found, self.replica.store());
                self.traffic.mark();
                if !places.is_empty() {
                    self.outbox.push(Action::OpenNetworks(places));
                }
            }
            Event::Reserve { id, networks } => self.tasks.reserve(id, networks, now.time),
            Event::Probed { node, request, alive } => {
                if let Some((asker, request)) = self.nodes.probed(node, request, alive, now.time) {
                    self.outbox.send(asker, PeerMessage::Probed { request, target: node, alive });
                }
            }
            Event::Incompatible { node } => self.nodes.tell_view(view::Event::Incompatible { node }, now.time),
            Event::Address { node, address } => {
                if self.nodes.learn_address(node, address) {
                    self.topology.mark_links();
                }
            }
            Event::Status(status) => {
                if self.own.set(*status) {
                    self.tasks.set_capacity(Capacity::from_status(self.own.get()));
                    self.report_status();
                }
            }
            Event::Granted(granted) => self.adopt_certificate(granted, now),
            Event::Banned => self.end(),
            Event::Leave { restarting } => {
                self.leadership.leave(now.time);
                let farewell = self.farewell.insert(PeerMessage::Farewell { restarting });
                self.outbox.send_all(self.nodes.connected().keys().copied(), farewell.clone());
            }
        }
        if self.next_tick <= now.time {
            self.tick(now);
        }
        self.settle(now);
    }

    /// Returns the next action to carry out.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.outbox.pop()
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn poll_timeout(&self) -> Time {
        let parts = [
            self.nodes.poll_timeout(),
            self.leadership.poll_timeout(),
            self.tasks.poll_timeout(),
            self.planner.poll_timeout().filter(|_| self.nodes.hears_majority()),
            self.relay.poll_timeout(),
            self.is_look_due.then_some(self.pace.until()),
            self.outbox.timeout(),
        ];
        // A calm node does not wake for `next_tick`: that can wait for the tick of the view.
        let is_calm = self.is_calm(self.next_tick);
        parts.into_iter().flatten().chain((!is_calm).then_some(self.next_tick)).min().unwrap_or(self.next_tick)
    }

    fn is_calm(&self, at: Time) -> bool {
        self.nodes.tick_period(at) > view::TICK_EVERY
    }

    /// Does everything that depends on time alone.
    fn tick(&mut self, now: Now) {
        self.next_tick = now.time + self.nodes.tick_period(now.time);
        self.leadership.tell_leases(lease::Event::Tick, now.time);
        self.tasks.handle_timeout(now);
        self.leadership.mark_candidates();
        self.requests.set_quorum(self.has_quorum(now.time), now.time);
        self.relay.expire(now.time);
        self.watch_majority(now);
        self.watch_strays(now);
        self.start_comparisons(now);
        let holder = self.leadership.leases().holder(LeaseId::CATALOG).map(|(holder, _)| holder);
        self.requests.expire(holder, self.replica.store(), &self.nodes, now.time, &mut self.outbox);
        if !self.proposer.is_busy() {
            if self.leadership.decides_alone(self.replica.store(), now.time)
                && self.strays.take_lineage_request(now.time)
            {
                self.outbox.push(Action::Succeed);
            }
            let is_alone = !self.strays.to_supersede().is_empty();
            self.leadership.propose_voters(self.replica.store(), &self.nodes, is_alone, now.time);
        }
        self.requests.readmit_members(&self.leadership, self.replica.store(), &self.nodes, now.time);
        self.keep_number(now);
        self.sweeper.sweep(
            &mut self.leadership,
            &mut self.replica,
            &mut self.proposer,
            &self.nodes,
            &mut self.outbox,
            now,
        );
    }

    /// Tracks whether the majority is still alive, and publishes a change.
    fn watch_majority(&mut self, now: Now) {
        let before = self.strays.quorum_since();
        let leases = self.leadership.leases();
        if self.role() == Role::Worker {
            self.strays.track_as_worker(leases.voters(), |node| self.nodes.health(node) == Health::Alive, now);
        } else {
            let has_quorum = leases.has_quorum(now.time);
            let answering = leases.answering(now.time).count();
            self.strays.track_as_manager(self.replica.store(), &self.clocks, has_quorum, answering, now);
        }
        if self.strays.quorum_since() != before {
            self.report_status();
        }
    }

    /// Reviews the lineages that this node ignores, and publishes a change.
    fn watch_strays(&mut self, now: Now) {
        let role = self.roles().local_role();
        if self.strays.review(self.replica.store(), &self.clocks, role, now, |node| self.repair.want(node)) {
            self.report_status();
        }
    }

    /// Starts the anti-entropy sessions that are due or that a part waits for.
    fn start_comparisons(&mut self, now: Now) {
        let store = self.replica.store();
        let roles = Roles::new(store, &self.nodes, self.leadership.voters());
        self.leadership.waiting_for().into_iter().for_each(|node| self.repair.want(node));
        self.catch_up.request_syncs(&roles.connected_managers(), store.voters(), &mut self.repair);
        anti_entropy::start_sessions(
            &mut self.repair,
            store,
            &self.nodes,
            roles,
            &mut self.random,
            &mut self.outbox,
            now.time,
        );
    }

    /// Writes the incarnation to disk when the rollback detector asks for it.
    fn keep_number(&mut self, now: Now) {
        let leases = self.leadership.leases();
        let due = self.past.incarnation_to_persist(
            self.own.incarnation(),
            leases.voters(),
            leases.recollection(),
            self.catch_up.is_synced(),
            now.time,
        );
        if let Some(incarnation) = due {
            let batch = PersistBatch { incarnation: Some(incarnation), ..PersistBatch::default() };
            self.outbox.persist(batch, Promise::Number(incarnation));
        }
    }

    /// Handles the report that a batch is on disk.
    fn handle_persisted(&mut self, token: u64, now: Now) {
        let Some(promise) = self.outbox.persisted(token) else { return };
        match promise {
            Promise::Leases(token) => self.leadership.tell_leases(lease::Event::Persisted(token), now.time),
            Promise::Append { to, voters, ballot } => {
                self.answer_append(to, Appended { voters, ballot, result: Ok(()) });
            }
            Promise::Vote { version } => {
                self.leadership.tell_leases(lease::Event::CaughtUp { version }, now.time);
            }
            Promise::Tombstones { to, held } => self.outbox.send(to, PeerMessage::TombstonesHeld { held }),
            Promise::Number(incarnation) => {
                self.past.handle_persisted(incarnation);
                if self.own.incarnation() < incarnation {
                    self.own.renumber(incarnation);
                    self.report_status();
                }
            }
            Promise::Background | Promise::Slots => {}
        }
    }

    /// Handles the report that the disk refused a batch.
    fn handle_persist_failed(&mut self, token: u64, error: String, now: Now) {
        let Some((promise, keys)) = self.outbox.persist_failed(token, &error, now.time) else { return };
        // Everything that waited for the batch has failed, but its records still have to reach the disk.
        self.replica.save_again(keys, &mut self.outbox);
        match promise {
            Promise::Append { to, voters, ballot } => {
                let result = Err(AppendError::Storage(error));
                self.answer_append(to, Appended { voters, ballot, result });
            }
            Promise::Leases(token) => self.leadership.tell_leases(lease::Event::PersistFailed(token), now.time),
            Promise::Number(_) => self.past.handle_persist_failed(),
            Promise::Background => self.outbox.persist_slots(),
            // The lease module asks again for what this node lacks to vote.
            Promise::Vote { .. } | Promise::Tombstones { .. } | Promise::Slots => {}
        }
    }

    /// Stops the decisions, because this node was removed from its cluster.
    fn end(&mut self) {
        self.is_removed = true;
        self.outbox.push(Action::Removed);
    }

    fn peer_up(&mut self, node: NodeId, granted: RoleGrant, now: Now) {
        self.nodes.connect(node, granted, now.time);
        // Otherwise that node would take the end of this connection for a failure.
        if let Some(farewell) = &self.farewell {
            self.outbox.send(node, farewell.clone());
        }
        if granted.role == Role::Manager {
            self.repair.manager_connected(node);
        }
        self.replica.say_own_to(node, &mut self.outbox);
        self.leadership.mark_candidates();
    }

    fn peer_down(&mut self, node: NodeId, now: Now) {
        self.repair.forget(node);
        self.relay.forget(node);
        self.clocks.lost(node);
        self.strays.forget(node);
        self.nodes.disconnect(node, now.time);
        self.leadership.mark_candidates();
    }

    /// Adopts a new certificate of this node.
    fn adopt_certificate(&mut self, granted: RoleGrant, now: Now) {
        self.nodes.set_own_certificate(granted);
        self.topology.mark_members();
        self.report_status();
        if granted.role == Role::Manager {
            self.replica.keep_refused();
        }
        self.leadership.mark_candidates();
        self.leadership.mark_voters();
        self.start_comparisons(now);
    }

    /// Writes the status that this node reports of itself.
    fn report_status(&mut self) {
        let votes = self.leadership.ready_voter_set();
        let status = self.own.report(votes, self.nodes.own_certificate(), &self.strays, self.replica.store().level());
        let address = status.address;
        if let Some(stamp) = self.own.status_stamp(self.past.is_unproven()) {
            let value = Value::NodeStatus(status);
            self.replica.write(Key::NodeStatus(self.me), stamp, Some(&value), &mut self.outbox);
        }
        if let Some(address) = address {
            self.nodes.set_own_address(address);
        }
    }
}

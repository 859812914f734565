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
use shoal_protocol::message::PeerMessage;
use shoal_protocol::token::{Role, RoleGrant};
use shoal_protocol::value::Value;
use shoal_protocol::{Key, Level, NodeId, Now, Time};

use crate::task::admission::Capacity;
use crate::{lease, view};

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
mod clocks;
mod continuity;
mod diagnostics;
pub mod keys;
mod leadership;
mod outbox;
mod own_past;
mod promises;
mod record_rules;
mod strays;
mod telemetry;
#[cfg(test)]
mod testing;
mod throttle;

pub use boot::{Boot, Faults};
pub use event::{Action, Event, PersistBatch, RequestId, Room, Trust};
pub use membership::nodes::Nodes;
pub use membership::roles::Roles;
pub use replication::replica::lineage::LeftBehind;
pub use secret_access::Withheld;
pub use telemetry::{ChangeFeed, Counts, News, Notice};

use catalog::proposer::Proposer;
use catalog::requests::Requests;
use clocks::Clocks;
use continuity::Continuity;
use keys::Keys;
use leadership::Leadership;
use node::status::OwnStatus;
use node::tasks::Tasks;
use node::traffic::Traffic;
use outbox::Outbox;
use own_past::OwnPast;
use record_rules::{is_catalog, is_of_lineage, lease_of};
use replication::catch_up::CatchUp;
use replication::garbage_collector::Sweeper;
use replication::replica::Replica;
use replication::sync_sessions::Repair;
use shard::planner::Planner;
use star::follower::Following;
use star::relay::Relay;
use strays::Strays;
use throttle::Pace;

/// Upper bound on the rounds in which the consequences of one event are passed on. The next event continues what is
/// left.
const ROUNDS_MAX: usize = 8;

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
    following: Following,
    relay: Relay,
    clocks: Clocks,
    continuity: Continuity,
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
            past: OwnPast::new(&boot, now.time),
            continuity: Continuity::new(&boot, replica.store(), now),
            replica,
            repair: Repair::new(boot.faults),
            catch_up: CatchUp::new(boot.me),
            sweeper: Sweeper::new(now.time),
            leadership: Leadership::new(&boot, now.time),
            nodes: Nodes::new(boot.me, boot.granted, boot.addresses, boot.mesh_limit, now.time),
            following: Following::default(),
            relay: Relay::default(),
            clocks: Clocks::default(),
            strays: Strays::default(),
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
            control.leadership.tell_leases(lease::Event::Recollection(lease::Recollection::Unproven), now.time);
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
            Event::Request { request, write } => self.handle_request(request, write, now),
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
            Event::Address { node, address } => self.nodes.learn_address(node, address),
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

    /// Passes on what follows from an event, from part to part, until nothing changes any more.
    fn settle(&mut self, now: Now) {
        // This ends, because each round uses up its causes and the replicated state only moves forward.
        let is_settled = (0..ROUNDS_MAX).any(|_| !self.run_round(now));
        if !is_settled {
            self.unsettled += 1;
            tracing::debug!("decisions did not settle within one event; the next event continues them");
        }
        self.follow(now);
        self.update_shells(now);
        self.outbox.flush(self.nodes.connected(), now.time);
        self.relay.flush(self.replica.store(), &self.nodes, &mut self.outbox, now.time);
    }

    /// Tells the shells where traffic goes and which nodes to connect to, if that may have changed.
    fn update_shells(&mut self, now: Now) {
        let is_stale = self.traffic.is_stale() || self.nodes.are_links_stale();
        self.is_look_due = is_stale && now.time < self.pace.until();
        if !is_stale || self.is_look_due {
            return;
        }
        let store = self.replica.store();
        self.pace.rest(store.len(), now.time);
        let overlay = self.traffic.update_overlay(store, &self.nodes, &self.tasks, now);
        let routes = self.traffic.update_routes(store, &self.nodes);
        overlay.into_iter().chain(routes).for_each(|action| self.outbox.push(action));
        self.nodes.update_links(store, self.leadership.voters(), &mut self.outbox);
    }

    /// Lets each part look once at what has changed for it. Returns whether that changed anything for other parts.
    fn run_round(&mut self, now: Now) -> bool {
        let mut has_changed = self.carry_out_view(now) | self.prove_memory(now);
        has_changed |= self.leadership.update_candidates(self.replica.store(), &self.nodes, now.time);
        has_changed |= self.carry_out_leases(now);
        has_changed |= self.use_leases();
        self.become_voter(now);
        self.send_requests(now);
        has_changed |= self.run_proposer(now);
        if self.leadership.ready_voter_set() != self.own.votes() {
            self.report_status();
            has_changed = true;
        }
        has_changed |= self.mark_dependents(now);
        has_changed |= self.leadership.update_voters(self.replica.store(), now.time);
        if self.leadership.update_holders(self.replica.store(), now.time) {
            // Tasks that an earlier holder assigned may be out of date.
            self.tasks.mark();
            has_changed = true;
        }
        if self.nodes.update_members(self.replica.store(), self.leadership.voters(), now.time) {
            self.relay.mark_health();
            if self.replica.store().is_banned(self.me) {
                self.end();
            }
            has_changed = true;
        }
        has_changed |= self.reconcile(now);
        has_changed |= self.carry_out_tasks(now);
        self.watch_keys(now);
        has_changed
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
            let is_alone = self.outlive_strays(now);
            self.leadership.propose_voters(self.replica.store(), &self.nodes, is_alone, now.time);
        }
        self.readmit_members(now);
        self.keep_number(now);
        self.sweep(now);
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
        self.continuity.forget(node);
        self.nodes.disconnect(node, now.time);
        self.leadership.mark_candidates();
    }

    /// Adopts a new certificate of this node.
    fn adopt_certificate(&mut self, granted: RoleGrant, now: Now) {
        self.nodes.set_own_certificate(granted);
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
        let mut status = self.own.report(self.leadership.ready_voter_set(), self.nodes.own_certificate());
        let level = self.replica.store().level();
        if level < Level::NETWORKS {
            status.ranges.clear();
        }
        if level >= Level::CONTINUITY {
            (status.quorum_since, status.strays) = (self.continuity.name(), self.strays.proven());
        }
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

#[cfg(test)]
mod tests {
    use shoal_protocol::value::NodeStatus;

    use super::testing::{Disk, alone, at, watch};
    use super::*;

    #[test]
    fn a_calm_node_wakes_once_for_pings_and_leases() {
        for stirred in (5_000..6_000).step_by(130) {
            let mut control = alone(NodeStatus::default());
            let mut disk = Disk::default();
            watch(&mut control, &mut disk, 0, stirred);
            control.handle_event(Event::Storage(None), at(stirred));
            let mut wakes = 0;
            while let Time(due @ ..30_000) = control.poll_timeout() {
                // Real timers are a little late.
                control.handle_event(Event::Tick, at(due.max(stirred) + 1));
                wakes += usize::from(due >= 20_000);
            }
            assert!((19..=20).contains(&wakes), "{wakes} times in 10 s, after an event at {stirred} ms");
        }
    }

    #[test]
    fn a_node_that_connects_during_the_farewell_hears_it_too() {
        let mut control = alone(NodeStatus::default());
        let mut disk = Disk::default();
        let mut connect = |control: &mut Control, node, time| {
            control.handle_event(Event::PeerUp { node, granted: RoleGrant::first(Role::Worker) }, at(time));
            let is_farewell = |action: &Action| matches!(action, Action::Send { to, message: PeerMessage::Farewell { restarting: true }, .. } if *to == node);
            watch(control, &mut disk, time, 10).1.iter().any(is_farewell)
        };
        assert!(!connect(&mut control, NodeId(2), 0));
        control.handle_event(Event::Leave { restarting: true }, at(100));
        assert!(connect(&mut control, NodeId(3), 150));
    }
}

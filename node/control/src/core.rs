//! The top-level state machine of a node: consumes events and produces actions.
//!
//! [`Control`] routes between parts, each of which owns its state and makes its own decisions. A part receives the
//! parts that it depends on as arguments, and writes its output to the outbox.
//!
//! | module | subject |
//! | --- | --- |
//! | `dispatch` | routing between the parts |
//! | `membership`, `star` | peers, their health and roles, and the links to them |
//! | `replication` | the local replica and anti-entropy |
//! | `leadership` | the leases that this node may write under |
//! | `catalog`, `keys` | users' writes and key rotation, under the catalog lease |
//! | `shard` | scheduling of services, under a shard lease |
//! | `node` | this node's status, tasks and traffic |
//! | `preview` | dry runs of writes and their placement |
//! | `bootstrap`, `recovery` | the first state of a new or recovered cluster |
//!
//! `Control` passes an event to the part that handles it, then propagates the effects in rounds until nothing changes.
//! A part whose inputs have changed is marked as stale, and is updated in the next round.

use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::peer::message::{AppendError, Appended, PeerMessage};
use shoal_protocol::value::NodeStatus;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now, Time};

use crate::lease;
use crate::membership::view::{self, Health};
use crate::state::clock_skew::ClockSkew;
use crate::state::stale_state::disk_rollback::RollbackDetector;
use crate::state::stale_state::disk_trust::DiskTrust;
use crate::state::stale_state::stray_lineages::StrayLineages;
use catalog::proposer::Proposer;
use catalog::requests::Requests;
use catalog::timed_writes::TimedWrites;
use dispatch::fence::Fencing;
use dispatch::provisional::Provisional;
use keys::KeyRotation;
use leadership::Leadership;
use membership::topology::TopologyTracker;
use node::status::LocalStatus;
use node::tasks::Tasks;
use node::traffic::Traffic;
use outbox::{AfterPersist, Outbox};
use replication::anti_entropy;
use replication::catch_up::CatchUp;
use replication::garbage_collector::GarbageCollector;
use replication::replica::Replica;
use replication::sync_sessions::SyncSessions;
use shard::planner::Planner;
use star::follower::Follower;
use star::relay::Relay;
use throttle::Throttle;

pub mod bootstrap;
pub mod catalog;
pub mod event;
pub mod keys;
pub mod preview;
pub mod recovery;
pub mod secret_access;
pub mod volumes;

mod boot;
mod diagnostics;
mod dispatch;
mod leadership;
mod membership;
mod node;
mod outbox;
mod replication;
mod shard;
mod star;
mod telemetry;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod throttle;

pub use crate::state::stale_state::lineage_switch::LostChanges;
pub use boot::Boot;
pub use event::{Action, Event, PersistBatch, RequestId, SpaceNeeded, Trust};
pub use membership::nodes::Nodes;
pub use membership::roles::Roles;
pub use secret_access::AccessError;
pub use telemetry::{ChangeFeed, Counts, Notice, TelemetryBatch};

/// The state machine that makes all decisions of one node.
#[derive(Debug)]
pub struct Control {
    me: NodeId,
    random: StdRng,

    // The local replica, and what keeps it in sync with other nodes.
    replica: Replica,
    sessions: SyncSessions,
    catch_up: CatchUp,
    garbage_collector: GarbageCollector,

    // The other nodes, this node's status, and the guards against stale state.
    nodes: Nodes,
    topology: TopologyTracker,
    follower: Follower,
    relay: Relay,
    clocks: ClockSkew,
    strays: StrayLineages,
    status: LocalStatus,
    rollback: RollbackDetector,

    // The leases and what this node does under them: it orders users' writes, plans services and rotates keys.
    leadership: Leadership,
    proposer: Proposer,
    timed_writes: TimedWrites,
    planner: Planner,
    key_rotation: KeyRotation,

    // The writes of this node's users.
    requests: Requests,

    // The containers of this node, and the traffic to them.
    tasks: Tasks,
    traffic: Traffic,
    volumes: volumes::VolumeTracker,
    fencing: Fencing,
    provisional: Provisional,
    /// Throttles updates of routes and links. `is_update_deferred` is set while an update waits for it.
    throttle: Throttle,
    is_update_deferred: bool,

    // Outgoing actions, records and telemetry.
    outbox: Outbox,

    next_tick: Time,
    is_removed: bool,
    /// The departure that this node has broadcast, if it is shutting down.
    departure: Option<PeerMessage>,
    /// Number of events after which some decisions were left for the next event.
    unsettled: u64,
}

impl Control {
    /// Creates the state machine of a node that is a member of a cluster.
    pub fn new(boot: Boot, now: Now) -> Self {
        let replica = Replica::new(&boot);
        let topology = TopologyTracker::new(boot.mesh_limit, replica.store());
        let mut control = Self {
            me: boot.me,
            random: StdRng::seed_from_u64(boot.seed),
            tasks: Tasks::new(&boot, replica.store()),
            rollback: RollbackDetector::new(
                boot.me,
                boot.incarnation,
                boot.restarted,
                boot.faults,
                now.time,
            ),
            strays: StrayLineages::new(boot.me, boot.restarted, replica.store(), now),
            replica,
            sessions: SyncSessions::new(boot.faults),
            catch_up: CatchUp::new(boot.me),
            garbage_collector: GarbageCollector::new(now.time),
            leadership: Leadership::new(&boot, now.time),
            nodes: Nodes::new(boot.me, boot.granted, boot.addresses, now.time),
            topology,
            follower: Follower::default(),
            relay: Relay::default(),
            clocks: ClockSkew::default(),
            status: LocalStatus::new(boot.status, boot.incarnation),
            proposer: Proposer::new(boot.me),
            timed_writes: TimedWrites::default(),
            planner: Planner::new(),
            key_rotation: KeyRotation::default(),
            requests: Requests::new(boot.me, boot.incarnation, boot.faults),
            traffic: Traffic::new(boot.me, boot.engine_ports, now.time),
            volumes: volumes::VolumeTracker::default(),
            fencing: Fencing::new(boot.me, now.time),
            provisional: Provisional::new(boot.incarnation, now.time),
            throttle: Throttle::default(),
            is_update_deferred: false,
            outbox: Outbox::default(),
            next_tick: now.time,
            is_removed: false,
            departure: None,
            unsettled: 0,
        };

        control.start(now);
        control
    }

    /// Passes the state from disk to the parts that depend on it, and publishes this node's first records.
    fn start(&mut self, now: Now) {
        let voters = self.leadership.voters().members.iter().copied().collect();
        self.nodes
            .handle_view_event(view::Event::Voters(voters), now.time);
        self.nodes.update_heartbeat(self.replica.store(), now.time);
        for node in self.replica.store().listed() {
            self.nodes
                .update_supervision(node, self.replica.store(), now.time);
        }
        if self.rollback.is_unverified() {
            self.leadership
                .handle_lease_event(lease::Event::DiskTrust(DiskTrust::Unverified), now.time);
        }

        // A full disk may have stored the voters in the lease state, but not their record.
        self.publish_voters(self.leadership.voters().clone());
        self.publish_status();

        self.detect_rollback(now);
        self.settle(now);
    }

    /// Processes one event. The resulting actions are returned by [`Control::poll_action`].
    pub fn handle_event(&mut self, event: Event, now: Now) {
        if self.is_removed {
            return;
        }

        self.nodes.handle_timeout(now.time);
        // An idle node pings whenever it wakes for its leases. That aligns the two timers and saves wake-ups.
        if self.is_idle(now.time)
            && self
                .leadership
                .poll_timeout()
                .is_some_and(|due| due <= now.time)
        {
            self.nodes.handle_view_event(view::Event::Tick, now.time);
            self.next_tick = now.time;
        }

        if !event.is_routine() {
            self.nodes
                .handle_view_event(view::Event::Activity, now.time);
            self.next_tick = self.next_tick.min(now.time + view::TICK_EVERY);
        }

        self.route_event(event, now);
        if self.next_tick <= now.time {
            self.tick(now);
        }
        self.settle(now);
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.outbox.pop()
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn poll_timeout(&self) -> Time {
        // The planner does not run without a majority.
        let next_plan = if self.nodes.hears_majority() {
            self.planner.poll_timeout()
        } else {
            None
        };
        // An idle node does not wake for `next_tick`, which can wait for the view's tick.
        let next_tick = if self.is_idle(self.next_tick) {
            None
        } else {
            Some(self.next_tick)
        };

        let deadlines = [
            self.nodes.poll_timeout(),
            self.leadership.poll_timeout(),
            self.tasks.poll_timeout(),
            next_plan,
            self.relay.poll_timeout(),
            self.fencing.holder.poll_timeout(),
            self.is_update_deferred.then_some(self.throttle.until()),
            self.outbox.poll_timeout(),
            next_tick,
        ];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.next_tick)
    }

    /// Returns whether so little has happened that the view ticks less often than usual at that time.
    fn is_idle(&self, at: Time) -> bool {
        self.nodes.tick_period(at) > view::TICK_EVERY
    }

    fn route_event(&mut self, event: Event, now: Now) {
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
                self.requests.submit(
                    request,
                    write,
                    self.replica.store(),
                    roles,
                    &mut self.outbox,
                    now.time,
                );
            }
            Event::Driver { task, report } => {
                // The agent has to know of an expired lease first, to attribute a killed container to the watchdog.
                self.note_expired_leases(now.time);
                self.tasks.handle_report(task, report, now);
            }
            Event::ContainersFound(found) => {
                self.tasks.handle_found(found, now);
                self.traffic.mark_stale();
            }
            Event::Standalone(found) => {
                let attachments = self.tasks.found_standalone(found, self.replica.store());
                self.traffic.mark_stale();
                if !attachments.is_empty() {
                    self.outbox.push(Action::OpenNetworks(attachments));
                }
            }
            Event::Reserve { id, networks } => self.tasks.reserve(id, networks, now.time),
            Event::Probed {
                node,
                request,
                outcome,
            } => self
                .nodes
                .probed(node, request, outcome, &mut self.outbox, now.time),
            Event::DataReceived { from } => {
                self.nodes
                    .handle_view_event(view::Event::DataReceived { node: from }, now.time);
                self.nodes.confirm_alive(from, &mut self.outbox);
            }
            Event::PathMeasured { node, sample } => self
                .nodes
                .handle_view_event(view::Event::PathMeasured { node, sample }, now.time),
            Event::Incompatible { node } => self
                .nodes
                .handle_view_event(view::Event::Incompatible { node }, now.time),
            Event::Address { node, address } => {
                if self.nodes.learn_address(node, address) {
                    self.topology.mark_links();
                }
            }
            Event::Status(status) => self.set_status(*status),
            Event::Devices(devices) => self.set_status(NodeStatus {
                devices,
                ..self.status.get().clone()
            }),
            Event::Checked(failure) => {
                if self.status.fitness.observe(failure) {
                    self.publish_status();
                }
            }
            Event::ShuttingDown => {
                self.status.fitness.shut_down(now.wall);
                self.publish_status();
            }
            Event::CertificateChanged(granted) => self.adopt_certificate(granted, now),
            Event::Banned => self.handle_removal(),
            Event::Leave { restarting } => {
                self.leadership.leave(now.time);
                let departure = self.departure.insert(PeerMessage::Departure { restarting });
                self.outbox
                    .broadcast(self.nodes.connected().keys().copied(), departure.clone());
            }
        }
    }

    /// Runs the periodic work of all parts.
    fn tick(&mut self, now: Now) {
        self.next_tick = now.time + self.nodes.tick_period(now.time);

        self.leadership
            .handle_lease_event(lease::Event::Tick, now.time);
        self.tasks.handle_timeout(now);
        self.leadership.mark_candidates();
        self.requests
            .set_quorum(self.has_quorum(now.time), now.time);
        self.relay.expire(now.time);
        self.provisional.mark_stale();
        self.topology.watch_hubs(&self.nodes, now.time);

        self.track_majority(now);
        self.review_stray_lineages(now);
        self.start_sync_sessions(now);

        self.expire_requests(now);
        self.review_voters(now);
        self.requests.readmit_members(
            &self.leadership,
            self.replica.store(),
            &self.nodes,
            now.time,
        );
        self.request_timed_writes(now);

        self.persist_incarnation(now);
        self.garbage_collector.sweep(
            &mut self.leadership,
            &mut self.replica,
            &mut self.proposer,
            &self.nodes,
            &mut self.outbox,
            now,
        );
    }

    /// Fails the pending writes that have timed out.
    fn expire_requests(&mut self, now: Now) {
        let holder = self.leadership.leases().holder(LeaseId::CATALOG);
        self.requests.expire(
            holder.map(|(node, _)| node),
            self.replica.store(),
            &self.nodes,
            now.time,
            &mut self.outbox,
        );
    }

    /// Requests a new lineage and proposes a new voter set, if either is due and no proposal is in flight.
    fn review_voters(&mut self, now: Now) {
        if self.proposer.is_busy() {
            return;
        }

        let store = self.replica.store();
        if self.leadership.decides_alone(store, now.time)
            && self.strays.take_lineage_request(now.time)
        {
            self.outbox.push(Action::BeginLineage);
        }

        // Only a sole voter, which has every decided write, may begin the lineage that supersedes stray ones.
        let is_alone = !self.strays.to_supersede().is_empty();
        self.leadership
            .propose_voters(store, &self.nodes, is_alone, now.time);
    }

    /// Tracks whether the majority is still alive, and publishes a change.
    fn track_majority(&mut self, now: Now) {
        let before = self.strays.quorum_since();

        let store = self.replica.store();
        let leases = self.leadership.leases();
        if self.contacts_voters() {
            let has_quorum = self.has_quorum(now.time);
            let responding = leases.answering(now.time).count();
            self.strays
                .track_as_manager(store, &self.clocks, has_quorum, responding, now);
        } else {
            self.strays.track_as_worker(
                leases.voters(),
                |node| {
                    self.nodes.health(node) == Health::Alive
                        && crate::membership::fitness::can_vote(store, node)
                },
                now,
            );
        }

        if self.strays.quorum_since() != before {
            self.publish_status();
        }
    }

    /// Reviews the lineages that this node ignores, and publishes a change.
    fn review_stray_lineages(&mut self, now: Now) {
        let role = self.roles().local_role();
        let store = self.replica.store();
        let has_changed = self.strays.review(store, &self.clocks, role, now, |node| {
            self.sessions.request(node)
        });
        if has_changed {
            self.publish_status();
        }
    }

    /// Starts the anti-entropy sessions that are due or that a part waits for.
    fn start_sync_sessions(&mut self, now: Now) {
        let store = self.replica.store();
        let roles = Roles::new(store, &self.nodes, self.leadership.voters());

        for node in self.leadership.waiting_for() {
            self.sessions.request(node);
        }
        self.catch_up.request_syncs(
            &roles.connected_managers(),
            store.voters(),
            &mut self.sessions,
        );

        anti_entropy::start_sessions(
            &mut self.sessions,
            store,
            &self.nodes,
            roles,
            &mut self.random,
            &mut self.outbox,
            now.time,
        );
    }

    /// Writes the incarnation to disk when the rollback detector asks for it.
    fn persist_incarnation(&mut self, now: Now) {
        let leases = self.leadership.leases();
        let due = self.rollback.incarnation_to_persist(
            self.status.incarnation(),
            leases.voters(),
            leases.disk_trust(),
            self.catch_up.is_synced(),
            now.time,
        );
        let Some(incarnation) = due else {
            return;
        };

        let batch = PersistBatch {
            incarnation: Some(incarnation),
            ..PersistBatch::default()
        };
        self.outbox
            .persist(batch, AfterPersist::Incarnation(incarnation));
    }

    /// Resumes the work that waited for a batch to reach the disk.
    fn handle_persisted(&mut self, token: u64, now: Now) {
        let Some(after) = self.outbox.handle_persisted(token) else {
            return;
        };

        match after {
            AfterPersist::Leases(token) => self
                .leadership
                .handle_lease_event(lease::Event::Persisted(token), now.time),
            AfterPersist::Append { to, voters, ballot } => {
                let response = Appended {
                    voters,
                    ballot,
                    result: Ok(()),
                };
                self.respond_to_append(to, response);
            }
            AfterPersist::Vote { version } => {
                self.leadership
                    .handle_lease_event(lease::Event::CaughtUp { version }, now.time);
            }
            AfterPersist::Tombstones { to, held } => {
                self.outbox.send(to, PeerMessage::TombstonesHeld { held })
            }
            AfterPersist::Incarnation(incarnation) => {
                self.rollback.handle_persisted(incarnation);
                if self.status.incarnation() < incarnation {
                    self.status.set_incarnation(incarnation);
                    self.publish_status();
                }
            }
            AfterPersist::Background | AfterPersist::Slots => {}
        }
    }

    /// Handles a batch that the disk failed to write.
    fn handle_persist_failed(&mut self, token: u64, error: String, now: Now) {
        let Some((after, keys)) = self.outbox.handle_persist_failed(token, &error, now.time) else {
            return;
        };

        // Everything that waited for the batch has failed, but its records still have to reach the disk.
        self.replica.requeue_for_disk(keys, &mut self.outbox);

        match after {
            AfterPersist::Append { to, voters, ballot } => {
                let response = Appended {
                    voters,
                    ballot,
                    result: Err(AppendError::Storage(error)),
                };
                self.respond_to_append(to, response);
            }
            AfterPersist::Leases(token) => self
                .leadership
                .handle_lease_event(lease::Event::PersistFailed(token), now.time),
            AfterPersist::Incarnation(_) => self.rollback.handle_persist_failed(),
            AfterPersist::Background => self.outbox.persist_slots(),
            // The lease module repeats its request for the state that this node needs before it can vote.
            AfterPersist::Vote { .. } | AfterPersist::Tombstones { .. } | AfterPersist::Slots => {}
        }
    }

    /// Stops processing events, because this node was removed from its cluster.
    fn handle_removal(&mut self) {
        self.is_removed = true;
        self.outbox.push(Action::Removed);
    }

    fn peer_up(&mut self, node: NodeId, granted: RoleGrant, now: Now) {
        self.nodes.connect(node, granted, now.time);

        // Otherwise the peer would treat the closing connection as a failure.
        if let Some(departure) = &self.departure {
            self.outbox.send(node, departure.clone());
        }

        if granted.role == Role::Manager {
            self.sessions.manager_connected(node);
        }
        self.replica.send_local_records(node, &mut self.outbox);
        self.leadership.mark_candidates();
    }

    fn peer_down(&mut self, node: NodeId, now: Now) {
        self.sessions.forget(node);
        self.relay.forget(node);
        self.clocks.lost(node);
        self.strays.forget(node);
        self.nodes.disconnect(node, now.time);
        self.leadership.mark_candidates();
    }

    /// Adopts a new certificate of this node.
    fn adopt_certificate(&mut self, granted: RoleGrant, now: Now) {
        self.nodes.set_local_certificate(granted);
        self.topology.mark_members();
        self.publish_status();
        if granted.role == Role::Manager {
            self.replica.keep_rejected();
        }

        self.leadership.mark_candidates();
        self.leadership.mark_voters();
        self.start_sync_sessions(now);
    }

    fn set_status(&mut self, status: NodeStatus) {
        if self.status.set(status) {
            self.tasks.set_resources(self.status.get());
            self.publish_status();
        }
    }

    /// Writes the status that this node reports of itself.
    fn publish_status(&mut self) {
        let votes = self.leadership.ready_voter_set();
        let status = self.status.report(
            votes,
            self.nodes.local_certificate(),
            &self.strays,
            self.replica.store().level(),
        );
        let address = status.address;

        if let Some(stamp) = self.status.status_stamp(self.rollback.is_unverified()) {
            let value = Value::NodeStatus(status);
            self.replica.write(
                Key::NodeStatus(self.me),
                stamp,
                Some(&value),
                &mut self.outbox,
            );
        }

        if let Some(address) = address {
            self.nodes.set_local_address(address);
        }
    }
}

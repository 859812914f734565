//! A running cluster member: feeds events to `Control` and dispatches its actions to the shells.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_control::core::{Action, Control, Event, News, PersistBatch, RequestId};
use shoal_control::discovery;
use shoal_control::drain::{Ask, End};
use shoal_control::overlay::Attachment;
use shoal_control::task::DriverReport;
use shoal_identity::Membership;
use shoal_protocol::spec::PublishedPort;
use shoal_protocol::token::Role;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, ObjectId, TaskId, Time};
use tokio::sync::{mpsc, oneshot, watch};

use super::clock;
use super::keys::fetcher::FileAsk;
use super::keys::renewal::{Outcome, Renewing};
use super::metrics::Notes;
use super::shells::Shells;
use crate::agent::AgentHandle;
use crate::disk::KnownPeer;
use crate::gossip::{Advertised, Gossip};
use crate::ingress::IngressHandle;
use crate::transport::{JoinRefusal, JoinReply, JoinRequest, Priority, TransportEvent, TransportHandle};

pub(super) mod drain;
pub(super) mod event_publisher;
pub(super) mod peer_discovery;
pub(super) mod persist;
mod port_errors;
mod transport_events;

use drain::Draining;
use event_publisher::Reporter;
use peer_discovery::Finder;
use port_errors::by_number;

/// Timeout for a probe over a new connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);

/// Upper bound on events that wait for the loop.
pub(super) const EVENTS_MAX: usize = 1024;

/// An input for a member.
pub(super) enum MemberEvent {
    Event(Event),
    Transport(TransportEvent),
    Driver(TaskId, DriverReport),
    /// Gossip has changed the known addresses.
    Gossip,
    /// A node announced itself on the local link. The announcement is not authenticated.
    Heard(NodeId, SocketAddr),
    /// A task of this node needs a secret, a config or registry credentials.
    File(FileAsk),
    /// An attempt to renew this node's certificate has ended.
    Renewed(Box<Outcome>),
    /// A manager has drained or resumed this node at its request, or has failed to.
    Draining(Result<Ask, String>),
    PortErrors,
    /// The set of this node's volumes has changed.
    Volumes,
    /// A shell has stopped, so the daemon cannot continue.
    Ended(&'static str),
}

/// A shell has stopped. That never happens in normal operation: the cause is a bug, or a panic that was logged before.
#[derive(Debug, thiserror::Error)]
#[error("the daemon's {0} has stopped; tasks keep running and are adopted when shoald is started again")]
pub(super) struct ShellEnded(&'static str);

/// The receiver of a write's result.
pub(super) enum Waiting {
    /// A client of the API, with the span of its request.
    Api(oneshot::Sender<Result<Written, WriteError>>, tracing::Span),
    /// This node, which rotates keys.
    Keys,
    Join {
        request: JoinRequest,
        role: Role,
        reply: oneshot::Sender<Result<JoinReply, JoinRefusal>>,
    },
}

/// Receives a standalone container's network attachments, or the reason why it has to wait.
pub(super) type Places = watch::Sender<Result<Vec<Attachment>, String>>;

/// The callers that wait for a result from `Control`.
#[derive(Default)]
pub(super) struct Waiters {
    writes: BTreeMap<RequestId, Waiting>,
    last_write: RequestId,
    reservations: BTreeMap<TaskId, Places>,
}

/// The reason why a member has to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The cluster continues from this node's state in a new lineage.
    Succession,
    /// This node was removed from the cluster.
    Removed,
}

/// The state of a node that is in a cluster.
pub(super) struct Member {
    pub(super) control: Control,
    pub(super) reporter: Reporter,
    pub(super) membership: Membership,
    pub(super) transport: TransportHandle,
    pub(super) gossip: Gossip,
    pub(super) finder: Finder,
    pub(super) renewing: Renewing,
    pub(super) departing: Draining,
    /// The API, for requests of other nodes.
    pub(super) router: axum::Router,
    pub(super) agent: AgentHandle,
    pub(super) ingress: IngressHandle,
    pub(super) shells: Shells,
    pub(super) notes: Notes,
    pub(super) persist: mpsc::Sender<(u64, PersistBatch)>,
    /// The addresses of the other nodes, to be stored.
    pub(super) peers: watch::Sender<Vec<KnownPeer>>,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) transport_events: mpsc::Receiver<TransportEvent>,
    /// The incarnation of each peer that `Control` considers connected. The transport may already have a newer one.
    pub(super) incarnations: BTreeMap<NodeId, u64>,
    pub(super) driver_reports: mpsc::Receiver<(TaskId, DriverReport)>,
    pub(super) file_asks: mpsc::Receiver<FileAsk>,
    pub(super) gossiped: watch::Receiver<Advertised>,
    pub(super) port_errors: watch::Receiver<BTreeMap<PublishedPort, String>>,
    pub(super) volumes: watch::Receiver<BTreeMap<String, Option<NodeId>>>,
    pub(super) waiters: Waiters,
}

impl Member {
    pub(super) fn control(&self) -> &Control {
        &self.control
    }

    pub(super) fn shells(&self) -> Shells {
        self.shells.clone()
    }

    /// Returns when [`Member::tick`] is due.
    pub(super) fn timeout(&self) -> Time {
        let departing = self.departing.timeout(&self.control);
        let others = [Some(self.finder.timeout()), self.renewing.timeout(), departing];
        others.into_iter().flatten().fold(self.control.poll_timeout(), Time::min)
    }

    /// Waits for the next input. Cancel safe.
    pub(super) async fn next(&mut self) -> MemberEvent {
        // Unbiased, so that no input can starve the others.
        tokio::select! {
            event = self.events.recv() => event.map_or(MemberEvent::Ended("store"), MemberEvent::Event),
            event = self.transport_events.recv() => event.map_or(MemberEvent::Ended("transport"), MemberEvent::Transport),
            report = self.driver_reports.recv() => {
                report.map_or(MemberEvent::Ended("agent"), |(task, report)| MemberEvent::Driver(task, report))
            }
            Some(ask) = self.file_asks.recv() => MemberEvent::File(ask),
            news = self.gossiped.changed() => news.map_or(MemberEvent::Ended("gossip"), |()| MemberEvent::Gossip),
            (node, address) = self.finder.next() => MemberEvent::Heard(node, address),
            renewed = self.renewing.next() => MemberEvent::Renewed(Box::new(renewed)),
            answer = self.departing.next() => MemberEvent::Draining(answer),
            Ok(()) = self.port_errors.changed() => MemberEvent::PortErrors,
            Ok(()) = self.volumes.changed() => MemberEvent::Volumes,
        }
    }

    pub(super) fn tick(&mut self) {
        self.handle(Event::Tick);
    }

    pub(super) fn handle(&mut self, event: Event) {
        let began = Instant::now();
        self.control.handle_event(event, clock::now());
        let took = began.elapsed();
        let News { notices, counts, changes } = self.control.take_news();
        self.notes.decided(counts, took);
        notices.into_iter().for_each(|notice| self.notes.record(notice));
        if !changes.is_empty() {
            self.shells.changed.send_replace(());
            self.reporter.publish(&self.control, &changes, clock::now().wall);
        }
    }

    pub(super) fn find(&mut self, event: discovery::Event) {
        self.finder.handle(event, clock::now().time);
    }

    pub(super) fn handle_input(&mut self, event: MemberEvent) -> Result<(), ShellEnded> {
        match event {
            MemberEvent::Event(event) => self.handle(event),
            MemberEvent::Transport(event) => self.transport_event(event),
            MemberEvent::Driver(task, report) => self.handle(Event::Driver { task, report }),
            MemberEvent::Gossip => self.take_gossip(),
            MemberEvent::Heard(node, address) => self.find(discovery::Event::Heard { node, address }),
            MemberEvent::File(ask) => self.answer_file(ask),
            MemberEvent::Renewed(renewed) => {
                if let Some(membership) = self.renewing.ended(*renewed, clock::now()) {
                    let granted = membership.granted;
                    if granted.role != self.membership.role() {
                        tracing::info!(role = %granted.role, "this node has a new role");
                    }
                    self.membership = membership;
                    self.handle(Event::Granted(granted));
                }
            }
            MemberEvent::Draining(answer) => self.departing.answered(answer, clock::now().time),
            MemberEvent::PortErrors => {
                let port_errors = by_number(&self.port_errors.borrow_and_update());
                let status = self.control.own_status().clone();
                self.handle(Event::Status(Box::new(NodeStatus { port_errors, ..status })));
            }
            MemberEvent::Volumes => {
                let volumes = self.volumes.borrow_and_update().clone();
                let status = self.control.own_status().clone();
                self.handle(Event::Status(Box::new(NodeStatus { volumes, ..status })));
            }
            MemberEvent::Ended(shell) => return Err(ShellEnded(shell)),
        }
        Ok(())
    }

    /// Applies the gossiped addresses of nodes that are not connected. An address from a live link takes precedence.
    fn take_gossip(&mut self) {
        let mut advertised = self.gossiped.borrow_and_update().clone();
        advertised.retain(|node, _| !self.control.nodes().connected().contains_key(node));
        advertised.into_iter().for_each(|(node, address)| self.handle(Event::Address { node, address }));
    }

    /// Starts a write for a client of the API.
    pub(super) fn write(&mut self, write: Write, reply: oneshot::Sender<Result<Written, WriteError>>) {
        // The disk is checked again, because a user may just have freed space.
        let refusal = self.shells.disk.refusal().map(|error| error.to_string());
        if refusal.as_deref() != self.control.storage_refusal() {
            self.handle(Event::Storage(refusal));
        }
        self.request(write, Waiting::Api(reply, tracing::Span::current()));
    }

    pub(super) fn request(&mut self, write: Write, waiting: Waiting) {
        self.waiters.last_write += 1;
        let request = self.waiters.last_write;
        self.waiters.writes.insert(request, waiting);
        tracing::debug!(write = request, "write started");
        self.handle(Event::Request { request, write });
    }

    /// Reserves an address in each of these networks for a standalone container.
    pub(super) fn reserve(&mut self, id: TaskId, networks: BTreeSet<ObjectId>, places: Places) {
        self.waiters.reservations.insert(id, places);
        self.handle(Event::Reserve { id, networks });
    }

    /// Performs the pending actions of `Control`. Returns a reason if the member has to stop.
    pub(super) async fn perform(&mut self) -> Option<Ending> {
        self.find(discovery::Event::Tick);
        self.renew_if_due();
        self.depart_if_due();
        let mut ending = None;
        while let Some(action) = self.control.poll_action() {
            match action {
                Action::Send { to, message, bulk } => {
                    let priority = if bulk { Priority::Bulk } else { Priority::Own };
                    self.notes.sending(to, &message);
                    if let Some(&incarnation) = self.incarnations.get(&to) {
                        self.transport.send_to_run(to, incarnation, &message, priority);
                    }
                }
                Action::Spread { to, message } => self.transport.send_all(&to, &message),
                Action::Persist { token, batch } => {
                    if self.persist.send((token, *batch)).await.is_err() {
                        self.handle(Event::PersistFailed { token, error: "the store is closed".to_owned() });
                    }
                }
                Action::Reply { request, result } => self.reply(request, result),
                Action::Driver { task, call } => self.agent.call(task, call),
                Action::Adopt { task } => self.agent.adopt(task),
                Action::Probe { node, address, request } => self.probe(node, address, request),
                Action::Overlay(plan) => self.shells.overlay.apply(*plan),
                Action::OpenNetworks(places) => self.open_networks(places),
                Action::Routes { ingress, host } => self.ingress.apply(ingress, host),
                Action::Peers { known, far, is_star, banned } => {
                    self.gossip.set_resting(is_star);
                    self.keep_peers(known, far, banned);
                }
                Action::Trust(trust) => self.trust(trust),
                Action::Rotate => self.rotate_keys(),
                Action::Reseal { secret } => self.reseal(secret),
                Action::ResealCredentials { service } => self.reseal_credentials(service),
                Action::Succeed => ending = Some(Ending::Succession),
                Action::Removed => ending = Some(Ending::Removed),
            }
        }
        self.waiters.reservations.retain(|id, waiting| match self.control.reserved(*id) {
            Some(places) => waiting.send(places.clone()).is_ok() && places.is_err(),
            None => !waiting.is_closed(),
        });
        self.notes.see(&self.control, clock::now().time);
        ending
    }

    fn reply(&mut self, request: RequestId, result: Result<Written, WriteError>) {
        match self.waiters.writes.remove(&request) {
            Some(Waiting::Api(reply, asker)) => {
                asker.in_scope(|| match &result {
                    Ok(Written { index, .. }) => tracing::debug!(write = request, index, "write succeeded"),
                    Err(error) => tracing::debug!(write = request, %error, "write failed"),
                });
                let _ = reply.send(result);
            }
            Some(Waiting::Keys) => {
                if let Err(error) = result {
                    tracing::warn!(%error, "failed to rotate the cluster's keys; retrying");
                }
            }
            Some(Waiting::Join { request, role, reply }) => {
                let answer = match result {
                    Ok(written) => self.admitted(&request, role, written.index),
                    Err(error) => Err(JoinRefusal::Unavailable(error.to_string())),
                };
                match &answer {
                    Ok(_) => tracing::info!(node = %request.node, %role, "node admitted to the cluster"),
                    Err(refusal) => {
                        tracing::warn!(node = %request.node, %role, %refusal, "failed to admit a node");
                    }
                }
                let _ = reply.send(answer);
            }
            None => {}
        }
    }

    /// Creates or repairs the engine's part of networks.
    fn open_networks(&self, places: Vec<Attachment>) {
        let Some(engine) = self.shells.driver.clone().standalone() else { return };
        tokio::spawn(async move {
            for place in places {
                if let Err(error) = engine.open_network(&place).await {
                    tracing::warn!(network = place.name, %error, "failed to set up a network in the Docker Engine; its containers are cut off");
                }
            }
        });
    }

    fn probe(&self, node: NodeId, address: Option<SocketAddr>, request: u64) {
        let transport = self.transport.clone();
        let sender = self.shells.events.clone();
        let probed = self.notes.probes();
        tokio::spawn(async move {
            let alive = match address {
                Some(address) => transport.probe(node, address, PROBE_TIMEOUT).await,
                None => false,
            };
            probed(node, alive);
            // The loop may have ended meanwhile.
            let _ = sender.send(Event::Probed { node, request, alive }).await;
        });
    }

    fn keep_peers(
        &mut self,
        known: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
        far: BTreeSet<NodeId>,
        banned: BTreeSet<NodeId>,
    ) {
        let known: BTreeMap<NodeId, Vec<_>> =
            known.into_iter().map(|(node, addresses)| (node, addresses.into_iter().collect())).collect();
        if let Some(moves) = self.shells.moves.clone() {
            let gone = banned.clone();
            tokio::task::spawn_blocking(move || moves.part_from(&gone)); // writes to the disk
        }
        self.transport.set_banned(banned);
        let near = || known.iter().filter(|(node, _)| !far.contains(node));
        self.find(discovery::Event::Known { near: near().map(|(node, _)| *node).collect(), far: far.clone() });
        let book: Vec<_> = near().map(|(id, addresses)| KnownPeer { id: *id, addresses: addresses.clone() }).collect();
        if *self.peers.borrow() != book {
            self.peers.send_replace(book);
        }
        self.transport.set_far(far);
        self.transport.set_peers(known);
    }

    /// Requests to be drained or resumed, if that is due.
    fn depart_if_due(&mut self) {
        let due = self.departing.ask_if_due(&self.control, &self.transport, clock::now().time);
        if let Some((write, reply)) = due {
            self.write(write, reply);
        }
    }

    /// Starts to drain this node; `wait` is the upper bound on the time for that.
    pub(super) fn depart(&mut self, wait: Duration) {
        self.departing.leave(wait, clock::now().time);
    }

    /// Returns how the drain has ended; `None` while it is in progress.
    pub(super) fn may_end(&self) -> Option<End> {
        self.departing.end(&self.control, clock::now().time)
    }

    /// Tells the other nodes that this node leaves or, if `restarting`, comes back soon.
    pub(super) fn leave(&mut self, restarting: bool) {
        self.handle(Event::Leave { restarting });
    }

    /// Handles inputs until it is cancelled.
    pub(super) async fn settle(&mut self) {
        loop {
            let event = self.next().await;
            if self.handle_input(event).is_err() {
                return;
            }
            self.perform().await;
        }
    }

    /// Stops moving volumes and closes the connections to other nodes.
    pub(super) async fn close(&mut self) {
        if let Some(moves) = &self.shells.moves {
            moves.close();
        }
        self.transport.shutdown().await;
    }
}

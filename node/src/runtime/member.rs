//! A running cluster member: feeds events to `Control` and dispatches its actions to the shells.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_control::core::{Action, Control, Event, Notice, RequestId, TelemetryBatch};
use shoal_control::membership::dialer::HANDSHAKE_TIMEOUT;
use shoal_control::membership::discovery;
use shoal_control::membership::drain::{DrainOutcome, DrainRequest};
use shoal_control::membership::view::ProbeOutcome;
use shoal_control::network::overlay::Attachment;
use shoal_control::task::DriverReport;
use shoal_identity::Membership;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::network::overlay_path::Obstacles;
use shoal_protocol::spec::PublishedPort;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, ObjectId, TaskId, Time};
use shoal_volumes::standby::Reported;
use tokio::sync::{mpsc, oneshot, watch};

use super::clock;
use super::keys::fetcher::FileRequest;
use super::keys::renewal::{Outcome, Renewer};
use super::metrics::Telemetry;
use super::shells::Shells;
use crate::agent::AgentHandle;
use crate::disk::KnownPeer;
use crate::ingress::{IngressHandle, TaskFindings};
use crate::transport::{
    JoinRefusal, JoinReply, JoinRequest, Priority, TransportEvent, TransportHandle,
};

pub(super) mod drain;
pub(super) mod event_publisher;
pub(super) mod link_state;
pub(super) mod peer_discovery;
pub(super) mod persist;
mod port_errors;
mod transport_events;

use drain::{DrainError, Drainer};
use event_publisher::EventPublisher;
use link_state::LinkState;
use peer_discovery::PeerDiscovery;
use port_errors::by_number;

/// Upper bound on events queued for the loop.
pub(super) const EVENTS_MAX: usize = 1024;

/// An input for a member.
pub(super) enum MemberEvent {
    Event(Event),
    Transport(TransportEvent),
    Driver(TaskId, DriverReport),
    /// Gossip has changed the known addresses or reports.
    Gossip,
    /// A node announced itself on the local link. The announcement is not authenticated.
    Announcement(NodeId, SocketAddr),
    /// A task of this node needs a secret, a config or registry credentials.
    File(FileRequest),
    /// An attempt to renew this node's certificate has finished.
    Renewed(Box<Outcome>),
    /// A manager has drained or resumed this node at its request, or has failed to.
    Drain(Result<DrainRequest, DrainError>),
    TaskFindings,
    PortErrors,
    PathObstacles,
    /// The set of this node's volumes has changed.
    Volumes,
    /// A shell has stopped, so the daemon cannot continue.
    ShellStopped(&'static str),
}

/// A shell has stopped. That never happens in normal operation: the cause is a bug, or a panic that was logged before.
#[derive(Debug, thiserror::Error)]
#[error(
    "the daemon's {0} has stopped; tasks keep running and are adopted when shoald is started again"
)]
pub(super) struct ShellStopped(&'static str);

/// The receiver of a write's result.
pub(super) enum WriteWaiter {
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
pub(super) type AttachmentsSender = watch::Sender<Result<Vec<Attachment>, String>>;

/// The callers that wait for a result from `Control`.
#[derive(Default)]
pub(super) struct Waiters {
    writes: BTreeMap<RequestId, WriteWaiter>,
    last_write: RequestId,
    reservations: BTreeMap<TaskId, AttachmentsSender>,
}

/// The reason why a member has to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The cluster continues from this node's state in a new lineage.
    NewLineage,
    /// This node was removed from the cluster.
    Removed,
}

/// The state of a node that is in a cluster.
pub(super) struct Member {
    pub(super) control: Control,
    pub(super) publisher: EventPublisher,
    pub(super) membership: Membership,
    pub(super) transport: TransportHandle,
    pub(super) links: LinkState,
    pub(super) discovery: PeerDiscovery,
    pub(super) renewer: Renewer,
    pub(super) drainer: Drainer,
    /// The API, for requests of other nodes.
    pub(super) router: axum::Router,
    pub(super) agent: AgentHandle,
    pub(super) ingress: IngressHandle,
    pub(super) shells: Shells,
    pub(super) telemetry: Telemetry,
    pub(super) persist: persist::Queue,
    /// The addresses of the other nodes, to be stored.
    pub(super) peers: watch::Sender<Vec<KnownPeer>>,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) transport_events: mpsc::Receiver<TransportEvent>,
    /// The incarnation of each peer that `Control` considers connected. The transport may already have a newer one.
    pub(super) incarnations: BTreeMap<NodeId, u64>,
    pub(super) driver_reports: mpsc::Receiver<(TaskId, DriverReport)>,
    pub(super) file_requests: mpsc::Receiver<FileRequest>,
    pub(super) task_findings: watch::Receiver<TaskFindings>,
    pub(super) port_errors: watch::Receiver<BTreeMap<PublishedPort, String>>,
    pub(super) path_obstacles: watch::Receiver<Obstacles>,
    pub(super) volumes: watch::Receiver<BTreeMap<String, Option<NodeId>>>,
    pub(super) standby: watch::Receiver<Reported>,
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
        let drain = self.drainer.timeout(&self.control);
        let others = [
            Some(self.discovery.timeout()),
            self.renewer.timeout(),
            drain,
        ];
        others
            .into_iter()
            .flatten()
            .fold(self.control.poll_timeout(), Time::min)
    }

    /// Waits for the next input. Cancel safe.
    pub(super) async fn next(&mut self) -> MemberEvent {
        // Unbiased, so that no input can starve the others.
        tokio::select! {
            event = self.events.recv() => match event {
                Some(event) => MemberEvent::Event(event),
                None => MemberEvent::ShellStopped("store"),
            },
            event = self.transport_events.recv() => match event {
                Some(event) => MemberEvent::Transport(event),
                None => MemberEvent::ShellStopped("transport"),
            },
            report = self.driver_reports.recv() => match report {
                Some((task, report)) => MemberEvent::Driver(task, report),
                None => MemberEvent::ShellStopped("agent"),
            },
            Some(request) = self.file_requests.recv() => MemberEvent::File(request),
            changed = self.links.gossiped.changed() => match changed {
                Ok(()) => MemberEvent::Gossip,
                Err(_) => MemberEvent::ShellStopped("gossip"),
            },
            (node, address) = self.discovery.next() => MemberEvent::Announcement(node, address),
            renewed = self.renewer.next() => MemberEvent::Renewed(Box::new(renewed)),
            result = self.drainer.next() => MemberEvent::Drain(result),
            Ok(()) = self.task_findings.changed() => MemberEvent::TaskFindings,
            Ok(()) = self.port_errors.changed() => MemberEvent::PortErrors,
            Ok(()) = self.path_obstacles.changed() => MemberEvent::PathObstacles,
            Ok(()) = self.volumes.changed() => MemberEvent::Volumes,
            Ok(()) = self.standby.changed() => MemberEvent::Volumes,
        }
    }

    pub(super) fn tick(&mut self) {
        self.handle(Event::Tick);
    }

    /// Passes an event to `Control`, then records its telemetry and publishes the changes.
    pub(super) fn handle(&mut self, event: Event) {
        let started = Instant::now();
        self.control.handle_event(event, clock::now());
        let elapsed = started.elapsed();

        let TelemetryBatch {
            notices,
            counts,
            changes,
        } = self.control.take_telemetry();
        self.telemetry.record_event(counts, elapsed);
        for notice in notices {
            if let Notice::Health { node, .. } = notice {
                self.update_grace_period(node);
            }
            self.telemetry.record_notice(notice);
        }

        if !changes.is_empty() {
            self.shells.changed.send_replace(());
        }
        if !changes.is_empty() || !changes.slots.is_empty() {
            self.publisher
                .publish(&self.control, &changes, clock::now().wall);
        }
    }

    pub(super) fn handle_discovery(&mut self, event: discovery::Event) {
        self.discovery.handle(event, clock::now().time);
    }

    pub(super) fn handle_input(&mut self, event: MemberEvent) -> Result<(), ShellStopped> {
        match event {
            MemberEvent::Event(event) => self.handle(event),
            MemberEvent::Transport(event) => self.handle_transport_event(event),
            MemberEvent::Driver(task, report) => self.handle(Event::Driver { task, report }),
            MemberEvent::Gossip => self.apply_gossip(),
            MemberEvent::Announcement(node, address) => {
                self.handle_discovery(discovery::Event::Announced { node, address })
            }
            MemberEvent::File(request) => self.handle_file_request(request),
            MemberEvent::Renewed(outcome) => self.handle_renewal(*outcome),
            MemberEvent::Drain(result) => self.drainer.handle_result(result, clock::now().time),
            MemberEvent::TaskFindings => {
                let findings = self.task_findings.borrow_and_update().clone();
                self.update_status(|status| {
                    status.failing_tasks = findings.failing;
                    status.verdicts = findings.verdicts;
                });
            }
            MemberEvent::PortErrors => {
                let errors = by_number(&self.port_errors.borrow_and_update());
                self.update_status(|status| status.port_errors = errors);
            }
            MemberEvent::PathObstacles => {
                let obstacles = self.path_obstacles.borrow_and_update().clone();
                self.update_status(|status| status.path_obstacles = obstacles);
            }
            MemberEvent::Volumes => self.report_volumes(),
            MemberEvent::ShellStopped(shell) => return Err(ShellStopped(shell)),
        }
        Ok(())
    }

    fn handle_renewal(&mut self, outcome: Outcome) {
        let Some(membership) = self.renewer.handle_result(outcome, clock::now()) else {
            return;
        };

        let granted = membership.granted;
        if granted.role != self.membership.role() {
            tracing::info!(role = %granted.role, "this node has a new role");
        }
        self.membership = membership;
        self.handle(Event::CertificateChanged(granted));
    }

    fn report_volumes(&mut self) {
        let volumes = self.volumes.borrow_and_update().clone();
        let Reported {
            reports,
            checks,
            oversized,
            mut nonempty_image_volumes,
            mut unwritten_volumes,
        } = self.standby.borrow_and_update().clone();
        nonempty_image_volumes.retain(|name| volumes.contains_key(name));
        unwritten_volumes.retain(|name| volumes.contains_key(name));

        self.update_status(|status| {
            status.volumes = volumes;
            status.standby = reports;
            status.volume_checks = checks;
            status.oversized_copies = oversized;
            status.nonempty_image_volumes = nonempty_image_volumes;
            status.unwritten_volumes = unwritten_volumes;
        });
    }

    /// Changes the status that this node reports to the cluster.
    pub(super) fn update_status(&mut self, change: impl FnOnce(&mut NodeStatus)) {
        let mut status = self.control.local_status().clone();
        change(&mut status);
        self.handle(Event::Status(Box::new(status)));
    }

    /// Starts a write for a client of the API.
    pub(super) fn write(
        &mut self,
        write: Write,
        reply: oneshot::Sender<Result<Written, WriteError>>,
    ) {
        // The disk is checked again, because a user may just have freed space.
        let refusal = self
            .shells
            .disk
            .space_error()
            .map(|error| error.to_string());
        if refusal.as_deref() != self.control.storage_refusal() {
            self.handle(Event::Storage(refusal));
        }

        self.submit_write(write, WriteWaiter::Api(reply, tracing::Span::current()));
    }

    pub(super) fn submit_write(&mut self, write: Write, waiter: WriteWaiter) {
        self.waiters.last_write += 1;
        let request = self.waiters.last_write;
        self.waiters.writes.insert(request, waiter);
        tracing::debug!(write = request, "write started");
        self.handle(Event::Request { request, write });
    }

    /// Reserves an address in each of these networks for a standalone container.
    pub(super) fn reserve(
        &mut self,
        id: TaskId,
        networks: BTreeSet<ObjectId>,
        attachments: AttachmentsSender,
    ) {
        self.waiters.reservations.insert(id, attachments);
        self.handle(Event::Reserve { id, networks });
    }

    /// Performs the pending actions of `Control`. Returns a reason if the member has to stop.
    pub(super) async fn perform_actions(&mut self) -> Option<StopReason> {
        self.handle_discovery(discovery::Event::Tick);
        self.update_links_if_due();
        self.renew_if_due();
        self.request_drain_if_due();

        let mut stop_reason = None;
        while let Some(action) = self.control.poll_action() {
            match action {
                Action::Send { to, message, bulk } => {
                    let priority = if bulk { Priority::Bulk } else { Priority::High };
                    self.telemetry.record_sent(to, &message);
                    // A peer that has restarted must not get replies to requests whose unsaved state it has lost.
                    if let Some(&incarnation) = self.incarnations.get(&to) {
                        self.transport
                            .send_to_incarnation(to, incarnation, &message, priority);
                    }
                }
                Action::Broadcast { to, message } => self.transport.send_all(&to, &message),
                Action::Persist { token, batch } => {
                    if let Err(error) = self.persist.push(token, *batch).await {
                        let error = error.to_string();
                        self.handle(Event::PersistFailed { token, error });
                    }
                }
                Action::Reply { request, result } => self.reply(request, result),
                Action::Driver { task, call } => self.agent.call(task, call),
                Action::Adopt { task } => self.agent.adopt(task),
                Action::Probe {
                    node,
                    address,
                    request,
                    timeout,
                } => self.probe(node, address, request, timeout),
                Action::MeasurePath { node, address } => self.measure_path(node, address),
                Action::Overlay(plan) => {
                    self.shells
                        .return_path
                        .set_networks(self.shells.node, &plan);
                    self.shells.overlay.apply(*plan);
                }
                Action::Volumes(plan) => {
                    if let Some(moves) = &self.shells.moves {
                        moves.set_plan(*plan);
                    }
                }
                Action::VolumeLeases(leases) => {
                    if let Some(standby) = &self.shells.standby {
                        standby.set_leases(leases);
                    }
                }
                Action::OpenNetworks(attachments) => self.open_networks(attachments),
                Action::Routes { ingress, host } => self.ingress.apply(ingress, host),
                Action::HttpRoutes(table) => self.ingress.apply_http(table),
                Action::Peers {
                    known,
                    far,
                    is_star,
                    banned,
                } => {
                    // Each digest of gossip lists every node, which is too costly for a cluster as large as a star.
                    self.links.gossip.set_paused(is_star);
                    self.set_peers(known, far, banned);
                }
                Action::Trust(trust) => self.set_trust(trust),
                Action::RotateKeys => self.rotate_keys(),
                Action::Reseal { secret } => self.reseal(secret),
                Action::ResealCredentials { service } => self.reseal_credentials(service),
                Action::BeginLineage => stop_reason = Some(StopReason::NewLineage),
                Action::Removed => stop_reason = Some(StopReason::Removed),
            }
        }

        self.update_reservations();
        self.telemetry
            .update_gauges(&self.control, clock::now().time);
        stop_reason
    }

    /// Sends each waiting caller the state of its reservation. Forgets those that have their addresses or have gone.
    fn update_reservations(&mut self) {
        self.waiters
            .reservations
            .retain(|id, waiter| match self.control.reserved(*id) {
                Some(attachments) => {
                    let is_listening = waiter.send(attachments.clone()).is_ok();
                    // An error is only the reason for waiting, so its caller needs further updates.
                    is_listening && attachments.is_err()
                }
                None => !waiter.is_closed(),
            });
    }

    /// Delivers the result of a write to its waiter.
    fn reply(&mut self, request: RequestId, result: Result<Written, WriteError>) {
        match self.waiters.writes.remove(&request) {
            Some(WriteWaiter::Api(reply, span)) => {
                span.in_scope(|| match &result {
                    Ok(Written { index, .. }) => {
                        tracing::debug!(write = request, index, "write succeeded")
                    }
                    Err(error) => tracing::debug!(write = request, %error, "write failed"),
                });
                let _ = reply.send(result);
            }
            Some(WriteWaiter::Keys) => {
                if let Err(error) = result {
                    tracing::warn!(%error, "failed to rotate the cluster's keys; retrying");
                }
            }
            Some(WriteWaiter::Join {
                request,
                role,
                reply,
            }) => {
                let response = match result {
                    Ok(written) => self.join_reply(&request, role, written.index),
                    Err(error) => Err(JoinRefusal::Unavailable(error.to_string())),
                };
                match &response {
                    Ok(_) => {
                        tracing::info!(node = %request.node, %role, "node admitted to the cluster")
                    }
                    Err(refusal) => {
                        tracing::warn!(node = %request.node, %role, %refusal, "failed to admit a node");
                    }
                }
                let _ = reply.send(response);
            }
            None => {}
        }
    }

    /// Creates or repairs the engine's part of networks.
    fn open_networks(&self, attachments: Vec<Attachment>) {
        let Some(engine) = self.shells.driver.clone().standalone() else {
            return;
        };

        tokio::spawn(async move {
            for attachment in attachments {
                if let Err(error) = engine.open_network(&attachment).await {
                    tracing::warn!(
                        network = attachment.name,
                        %error,
                        "failed to set up a network in the Docker Engine; its containers are cut off"
                    );
                }
            }
        });
    }

    /// Dials a node in the background and reports the outcome to `Control`. A node without an address counts as silent.
    fn probe(&self, node: NodeId, address: Option<SocketAddr>, request: u64, timeout: Duration) {
        let transport = self.transport.clone();
        let sender = self.shells.events.clone();
        let record = self.telemetry.probe_recorder();

        tokio::spawn(async move {
            let outcome = match address {
                Some(address) => transport.probe(node, address, timeout).await,
                None => ProbeOutcome::Silent,
            };
            record(node, outcome == ProbeOutcome::Answered);

            let event = Event::Probed {
                node,
                request,
                outcome,
            };
            // The loop may have stopped meanwhile.
            let _ = sender.send(event).await;
        });
    }

    /// Dials a node only to measure its path. The transport reports that by itself, so the outcome is ignored.
    fn measure_path(&self, node: NodeId, address: Option<SocketAddr>) {
        let Some(address) = address else { return };
        let transport = self.transport.clone();
        tokio::spawn(async move { transport.probe(node, address, HANDSHAKE_TIMEOUT).await });
    }

    /// Passes the list of members on. `far` ones are dialled only on demand, and `banned` ones were removed for good.
    fn set_peers(
        &mut self,
        known: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
        far: BTreeSet<NodeId>,
        banned: BTreeSet<NodeId>,
    ) {
        let known: BTreeMap<NodeId, Vec<_>> = known
            .into_iter()
            .map(|(node, addresses)| (node, addresses.into_iter().collect()))
            .collect();

        if let Some(moves) = self.shells.moves.clone() {
            let gone = banned.clone();
            tokio::task::spawn_blocking(move || moves.handle_removed_nodes(&gone)); // writes to the disk
        }
        self.transport.set_banned(banned);

        let near = known
            .keys()
            .filter(|node| !far.contains(node))
            .copied()
            .collect();
        self.handle_discovery(discovery::Event::Members {
            near,
            far: far.clone(),
        });
        self.set_addresses(known, far);
    }

    /// Requests to be drained or resumed, if that is due.
    fn request_drain_if_due(&mut self) {
        let due = self
            .drainer
            .request_if_due(&self.control, &self.transport, clock::now().time);
        if let Some((write, reply)) = due {
            self.write(write, reply);
        }
    }

    /// Starts to drain this node, for at most `timeout`.
    pub(super) fn start_drain(&mut self, timeout: Duration) {
        self.drainer.start(timeout, clock::now().time);
    }

    /// Returns the outcome of the drain; `None` while it is in progress.
    pub(super) fn drain_outcome(&self) -> Option<DrainOutcome> {
        self.drainer.outcome(&self.control, clock::now().time)
    }

    /// Tells the other nodes that this node is leaving or, if `restarting`, will be back soon.
    pub(super) fn announce_leave(&mut self, restarting: bool) {
        self.handle(Event::Leave { restarting });
    }

    /// Handles inputs until it is cancelled.
    pub(super) async fn run_until_cancelled(&mut self) {
        loop {
            let event = self.next().await;
            if self.handle_input(event).is_err() {
                return;
            }
            self.perform_actions().await;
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

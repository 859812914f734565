//! Admission of peers: the handshakes that turn a connection into a link, and the streams allowed in each state.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libp2p::PeerId;
use libp2p::swarm::{ConnectionId, Stream, StreamProtocol};
use shoal_control::membership::dialer;
use shoal_control::membership::view::ProbeOutcome;
use shoal_control::network::connections::client_key;
use shoal_identity::Certificate;
use shoal_protocol::{Level, NodeId};
use tokio::sync::oneshot;

use super::connection::State;
use super::dial::{self, Dial};
use super::{ADMISSION_TIMEOUT, EventLoop, TaskEvent};
use crate::transport::behaviour::Inbound;
use crate::transport::handshake::{self, Greeting, Outcome};
use crate::transport::handshake_limits::{self, Unadmitted};
use crate::transport::link::{Link, Peer, Queues, Watch};
use crate::transport::protocols::{
    CONTROL, HELLO, INCOMPATIBLE, JOIN, LEASES, PEER, level_of, names,
};
use crate::transport::state::SharedState;
use crate::transport::stream::PeerStream;
use crate::transport::wire::Purpose;
use crate::transport::{Refusal, TransportEvent, join, mtu, peer};

/// Time that a refused node has to read the reason.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a joining node's connection is kept. Longer than [`join::DECISION_TIMEOUT`] and the steps around it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(40);

/// Maximum number of addresses whose refusals are remembered. When there are more, all are forgotten.
const REFUSALS_MAX: usize = 256;

/// Time after which the same refusal from the same address is reported again.
const REFUSAL_REPEAT: Duration = Duration::from_secs(30);

/// The text around the version in [`outdated_message`]. The previous release has the same.
const OUTDATED_PREFIX: &str =
    "this node's version is incompatible with the cluster; install shoal ";
const OUTDATED_SUFFIX: &str = " or later";

impl EventLoop {
    /// Closes one connection from a node that is not admitted, if there are too many of them.
    pub(super) fn evict_unadmitted(&mut self) {
        let mut unadmitted = Vec::new();
        for (id, connection) in &self.connections {
            // A member that has proved its key is exempt, however slow its handshake is.
            if connection.is_unadmitted() && !self.dialer.is_member(connection.node()) {
                unadmitted.push(Unadmitted {
                    id: *id,
                    source: connection.remote.ip(),
                    is_joining: matches!(connection.state, State::Joining),
                });
            }
        }

        let handshakes = &self.swarm.behaviour().handshakes;
        if let Some(victim) =
            handshake_limits::choose_victim(&unadmitted, |source| handshakes.is_member(source))
        {
            self.close(victim);
        }
    }

    pub(super) fn on_dialled(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        public_key: [u8; 32],
        address: SocketAddr,
        dial: Dial,
    ) {
        let node = NodeId::from_public_key(&public_key);
        match dial {
            Dial::Connect(reply) => {
                self.set_state(id, State::Joining, JOIN_TIMEOUT);
                let _ = reply.send(Ok((peer, id)));
            }
            Dial::Probe(wanted, replies) if wanted != node => {
                dial::reply_to_probes(replies, ProbeOutcome::Refused);
                self.close(id);
            }
            // If the node should have a link and has none that works, the probe's connection becomes the link.
            Dial::Probe(_, replies) if self.may_link(node) => {
                self.start_handshake(id, peer, public_key, None, address, replies);
            }
            Dial::Probe(_, replies) => self.start_probe(id, peer, public_key, replies),
            Dial::Bypass => self.open_bypass(id, peer, node),
            Dial::Relayed(wanted) if wanted != node => {
                self.on_relay_failed(wanted);
                self.close(id);
            }
            Dial::Relayed(_) if !self.needs_relay(node) || self.has_pending_link(node, false) => {
                self.close(id)
            }
            Dial::Relayed(_) => {
                self.start_handshake(id, peer, public_key, None, address, Vec::new())
            }
            Dial::Member(member) => self.try_link(id, peer, public_key, Some(member), address),
            Dial::Seed => self.try_link(id, peer, public_key, None, address),
        }
    }

    /// Starts the handshake on a connection to a member or a seed, unless that node has a link or is about to get one.
    fn try_link(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        public_key: [u8; 32],
        member: Option<NodeId>,
        address: SocketAddr,
    ) {
        let node = NodeId::from_public_key(&public_key);
        let is_linked = self
            .shared
            .link(node)
            .is_some_and(|link| !self.may_replace(&link));
        if is_linked || self.has_pending_link(node, false) {
            self.attempt_ended(member, address, dial_outcome(member, node));
            return self.close(id);
        }

        self.start_handshake(id, peer, public_key, member, address, Vec::new());
    }

    /// Starts the handshake of a probe whose connection is closed afterwards.
    fn start_probe(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        public_key: [u8; 32],
        replies: Vec<oneshot::Sender<ProbeOutcome>>,
    ) {
        self.report_path(id);
        self.set_state(id, State::Closing, ADMISSION_TIMEOUT);
        let stream = self.open(id, peer, vec![HELLO]);

        let shared = self.shared.clone();
        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let outcome = run_handshake(&shared, &public_key, Purpose::Probe, stream).await;
            dial::reply_to_probes(replies, probe_outcome(&outcome));
            let _ = task_events.send(TaskEvent::Close(id)).await;
        });
    }

    /// Returns true if a node has a stalled or relayed link, or none although it is neither far nor incompatible.
    fn may_link(&self, node: NodeId) -> bool {
        let needs_link = match self.shared.link(node) {
            Some(link) => self.may_replace(&link),
            None => !self.dialer.is_on_demand(node) && !self.incompatible.contains_key(&node),
        };
        needs_link && !self.has_pending_link(node, false)
    }

    /// Starts the handshake for a link on a connection that this node dialled. Replies to `probes` once the other node
    /// has responded.
    fn start_handshake(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        public_key: [u8; 32],
        member: Option<NodeId>,
        address: SocketAddr,
        probes: Vec<oneshot::Sender<ProbeOutcome>>,
    ) {
        self.set_state(id, State::Handshaking, ADMISSION_TIMEOUT);
        let stream = self.open(id, peer, vec![HELLO]);

        let shared = self.shared.clone();
        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let outcome = run_handshake(&shared, &public_key, Purpose::Link, stream).await;
            dial::reply_to_probes(probes, probe_outcome(&outcome));
            let event = TaskEvent::OutboundHandshake {
                connection: id,
                member,
                address,
                outcome,
            };
            let _ = task_events.send(event).await;
        });
    }

    pub(super) fn on_stream(&mut self, inbound: Inbound) {
        let Inbound {
            connection: id,
            protocol,
            stream,
        } = inbound;
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let public_key = connection.public_key;
        let remote = connection.remote;

        match (&connection.state, protocol) {
            (State::New, protocol) if protocol == HELLO && !connection.dialled => {
                self.accept_handshake(id, public_key, PeerStream::new(stream));
            }
            (State::New, protocol) if protocol == LEASES && !connection.dialled => {
                let node = NodeId::from_public_key(&public_key);
                self.accept_bypass(id, node, PeerStream::new(stream));
            }
            (State::New, protocol) if !connection.dialled && connection.relay.is_none() => {
                let level = level_of(&protocol, &JOIN);
                if level.is_some() || protocol == PEER {
                    self.serve_join(id, public_key, remote, level, PeerStream::new(stream));
                }
            }
            (State::Admitted(peer), protocol) if !connection.dialled => {
                let peer = *peer;
                if let Some(level) = level_of(&protocol, &CONTROL) {
                    self.start_link(id, peer, stream, level);
                }
            }
            (State::Linked(link), protocol) => {
                let link = link.clone();
                self.on_link_stream(&link, public_key, &protocol, stream);
            }
            // A peer that is not admitted may not open other streams. Dropping the stream resets it.
            (
                State::New
                | State::Handshaking
                | State::Closing
                | State::Joining
                | State::Admitted(_)
                | State::Bypass,
                _,
            ) => {}
        }
    }

    /// Reads the first message of a handshake from a node that dialled this one.
    fn accept_handshake(&mut self, id: ConnectionId, public_key: [u8; 32], mut stream: PeerStream) {
        self.set_state(id, State::Handshaking, ADMISSION_TIMEOUT);

        let shared = self.shared.clone();
        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let event = match handshake::read_hello(&shared, &public_key, &mut stream).await {
                Ok(greeting) => TaskEvent::InboundHandshake {
                    connection: id,
                    greeting,
                    stream,
                },
                Err(_) => TaskEvent::Close(id),
            };
            let _ = task_events.send(event).await;
        });
    }

    /// Serves a request to join at `level`, or a peer's query if that is `None`. Both count against the same limits.
    fn serve_join(
        &mut self,
        id: ConnectionId,
        public_key: [u8; 32],
        remote: SocketAddr,
        level: Option<Level>,
        mut stream: PeerStream,
    ) {
        self.set_state(id, State::Joining, JOIN_TIMEOUT);

        let permit = self.joins.try_acquire(client_key(remote.ip()));
        let allowed = self.limiter.allow(remote.ip(), Instant::now());
        let (Some(permit), true) = (permit, allowed) else {
            tokio::spawn(async move {
                match level {
                    Some(_) => join::refuse_busy(&mut stream).await,
                    None => peer::refuse_busy(&mut stream).await,
                }
            });
            return;
        };

        let shared = self.shared.clone();
        let events = self.events.clone();
        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let served = match level {
                Some(level) => {
                    join::serve(&shared, public_key, remote, level, &events, &mut stream).await
                }
                None => peer::serve(&shared, public_key, &events, &mut stream).await,
            };
            drop(permit);

            let admitted = served.unwrap_or_else(|error| {
                tracing::debug!(source = %remote, %error, "failed to serve a joining node");
                false
            });
            let event = TaskEvent::JoinServed {
                connection: id,
                source: remote.ip(),
                admitted,
            };
            let _ = task_events.send(event).await;
        });
    }

    /// Handles the response of a node that this one dialled.
    pub(super) fn on_outbound_handshake(
        &mut self,
        id: ConnectionId,
        member: Option<NodeId>,
        address: SocketAddr,
        outcome: Outcome,
    ) {
        let (attempt, admitted) = match outcome {
            // An incompatible node that admits this one does not know yet. It learns that from the control stream.
            Outcome::Admitted(peer) => (dial_outcome(member, peer.certificate.node), Some(peer)),
            Outcome::Failed(error) => {
                tracing::debug!(%address, %error, "the handshake with the node at this address failed");
                (dialer::Outcome::Failed, None)
            }
            Outcome::Refused(Refusal::Duplicate, _) => (dialer::Outcome::SimultaneousOpen, None),
            Outcome::Refused(reason, Some(by)) if let Some(wanted) = wanted_level(&reason) => {
                self.emit(by.node, TransportEvent::Incompatible { node: by.node });
                // Each of two incompatible nodes takes the other for the outdated one.
                if wanted > Level::CURRENT {
                    self.report_refusal(address, reason, Some(by));
                }
                (dialer::Outcome::Refused, None)
            }
            Outcome::Refused(reason, by) => {
                self.report_refusal(address, reason, by);
                (dialer::Outcome::Refused, None)
            }
            Outcome::Untrusted(reason) => {
                if self.is_new_refusal(address, format!("ours: {reason}")) {
                    tracing::warn!(%address, %reason, "refused the node at this address");
                }
                (dialer::Outcome::Refused, None)
            }
        };
        self.attempt_ended(member, address, attempt);

        match admitted {
            Some(peer) if self.prevails(id, &peer) => {
                self.refusals.remove(&address);
                self.open_control_stream(id, peer);
            }
            Some(_) | None => self.close(id),
        }
    }

    /// Logs and reports that the node at `address` refused this one, unless it recently did so for the same reason.
    fn report_refusal(&mut self, address: SocketAddr, reason: Refusal, by: Option<Certificate>) {
        if !self.is_new_refusal(address, reason.to_string()) {
            return;
        }

        tracing::warn!(%address, %reason, "the node at this address refused this one");
        let event = TransportEvent::Refused {
            address,
            reason,
            by: by.map(|by| (by.node, by.granted.role)),
        };
        self.emit(self.shared.node, event);
    }

    /// Opens the control stream on a connection that this node dialled, once both nodes have admitted each other.
    fn open_control_stream(&mut self, id: ConnectionId, peer: Peer) {
        let Some(peer_id) = self.connections.get(&id).map(|connection| connection.peer) else {
            return;
        };
        self.set_state(id, State::Admitted(peer), ADMISSION_TIMEOUT);
        let lowest = self.shared.admission().level();
        let stream = self.open(id, peer_id, names(&CONTROL, lowest).collect());

        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            let event = match stream.await {
                Ok(Ok((mut stream, protocol))) => {
                    let level = level_of(&protocol, &CONTROL).unwrap_or(INCOMPATIBLE);
                    if level == INCOMPATIBLE {
                        complete_negotiation(&mut stream).await;
                    }
                    TaskEvent::Control {
                        connection: id,
                        stream,
                        level,
                    }
                }
                Ok(Err(_)) | Err(_) => TaskEvent::Close(id),
            };
            let _ = task_events.send(event).await;
        });
    }

    /// Handles the handshake of a node that dialled this one.
    pub(super) fn on_inbound_handshake(
        &mut self,
        id: ConnectionId,
        greeting: Greeting,
        mut stream: PeerStream,
    ) {
        let Greeting {
            purpose,
            port,
            peer,
            is_foreign,
        } = greeting;
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let node = connection.node();
        let source = connection.remote;

        let is_probe = purpose == Purpose::Probe && peer.is_ok();
        if is_probe {
            self.report_path(id);
        }
        if is_foreign {
            *self.shared.foreign_caller.lock() = Some((source.ip(), Instant::now()));
        }
        if matches!(peer, Err(Refusal::NotInCluster)) {
            let address = SocketAddr::new(source.ip(), port);
            self.emit(node, TransportEvent::MemberCalled { address });
        }

        let (state, refusal) = self.decide_inbound(id, node, purpose, peer);

        // The other node treats either response as a sign of life, so this one must do the same. A node with a new
        // address is refused for as long as its recent link seems to work, and nothing else arrives from it.
        let is_duplicate = purpose == Purpose::Link && refusal == Some(Refusal::Duplicate);
        if is_probe || is_duplicate {
            self.emit(node, TransportEvent::DataReceived { from: node });
        }

        // A refused node closes the connection once it has read the reason. Otherwise the deadline closes it.
        let limit = if refusal.is_some() {
            REFUSAL_TIMEOUT
        } else {
            ADMISSION_TIMEOUT
        };
        self.set_state(id, state, limit);
        if let Some(reason) = &refusal
            && *reason != Refusal::Duplicate
            && self.may_warn()
        {
            tracing::warn!(%node, %source, %reason, "refused a node");
        }

        let shared = self.shared.clone();
        tokio::spawn(async move {
            let replied = handshake::reply(&shared, refusal, &mut stream).await;
            if replied.is_ok() && is_probe {
                let _ = tokio::time::timeout(ADMISSION_TIMEOUT, mtu::echo(&mut stream)).await;
            }
        });
    }

    /// Returns the next state of a connection that `node` dialled, and the refusal to send to it, if any.
    fn decide_inbound(
        &mut self,
        id: ConnectionId,
        node: NodeId,
        purpose: Purpose,
        peer: Result<Peer, Refusal>,
    ) -> (State, Option<Refusal>) {
        match (purpose, peer) {
            (Purpose::Probe, peer) => (State::Closing, peer.err()),
            // A certificate can only be refreshed on a link, and this connection carries none.
            (Purpose::Refresh, _) => (State::Closing, Some(Refusal::Duplicate)),
            (Purpose::Link, Err(refusal)) => (State::Closing, Some(refusal)),
            (Purpose::Link, Ok(peer)) if self.check_incompatible(&peer) => (
                State::Closing,
                Some(Refusal::Certificate(outdated_message())),
            ),
            (Purpose::Link, Ok(peer)) if self.prevails(id, &peer) && !self.own_dial_wins(node) => {
                (State::Admitted(peer), None)
            }
            (Purpose::Link, Ok(_)) => (State::Closing, Some(Refusal::Duplicate)),
        }
    }

    /// Returns true if this node is dialling `node` at the same time and wins the tie, as it has the lower ID.
    fn own_dial_wins(&self, node: NodeId) -> bool {
        self.shared.node < node && self.has_pending_link(node, true)
    }

    /// Returns true if a connection would replace the current link to its node, or there is none.
    fn prevails(&self, id: ConnectionId, peer: &Peer) -> bool {
        let Some(connection) = self.connections.get(&id) else {
            return false;
        };
        let link = self.shared.link(peer.certificate.node);
        link.is_none_or(|link| {
            link.yields_to(peer, connection.remote, connection.relay, self.shared.node)
        })
    }

    /// Turns an admitted connection into the link to its node, with `stream` as its control stream.
    pub(super) fn start_link(
        &mut self,
        id: ConnectionId,
        peer: Peer,
        stream: Stream,
        level: Level,
    ) {
        let node = peer.certificate.node;
        if level < self.shared.admission().level() {
            tracing::debug!(%node, %level, "refused a link to a node whose level is too low");
            // If another protocol was negotiated, the node knows of no problem. The next connection offers it none.
            if level == INCOMPATIBLE {
                self.incompatible.insert(node, peer.incarnation);
            }
            self.emit(node, TransportEvent::Incompatible { node });
            return self.close(id);
        }

        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if !connection.dialled {
            self.swarm
                .behaviour_mut()
                .handshakes
                .succeeded(connection.remote.ip());
        }

        let (link, queues) = Link::new(
            id,
            connection.peer,
            connection.remote,
            connection.relay,
            peer,
            level,
        );
        if let Some(old) = self.shared.link(node) {
            if !old.yields_to(&peer, link.remote, link.relay, self.shared.node) {
                return self.close(id);
            }
            if old.peer.incarnation == peer.incarnation {
                tracing::debug!(%node, remote = %link.remote, "replacing the link to a node with a new connection");
                old.replace(&link);
            } else {
                tracing::debug!(%node, "closing the previous link to a node that has restarted");
                old.close();
            }
        }

        connection.state = State::Linked(link.clone());
        connection.deadline = None;
        self.shared.insert_link(link.clone());
        self.shared.apply_packet_limit(&link);

        match link.relay {
            Some(relay) => {
                tracing::info!(%node, %relay, "found no direct path to a node; using a relay");
                self.dialer.relayed(node);
            }
            None => self.dialer.linked(node),
        }
        self.link_waiters.remove(&node);
        self.incompatible.remove(&node);

        self.spawn_link_tasks(&link, PeerStream::new(stream), queues);
        self.report_path(id);
        self.trim_draining(&link);
        self.move_circuits(node);
    }

    /// Spawns the reader and the writer of a new link.
    fn spawn_link_tasks(&mut self, link: &Arc<Link>, stream: PeerStream, queues: Queues) {
        let node = link.node();
        let task_events = self.task_events.clone();
        let watch = Watch {
            sockets: self.shared.sockets.clone(),
            redial: move || drop(task_events.try_send(TaskEvent::LinkStalled(node))),
        };

        let shared = self.shared.clone();
        let task_events = self.task_events.clone();
        let on_ended = move |link: Arc<Link>, violation| async move {
            shared.remove_link(&link);
            let event = TaskEvent::LinkEnded { link, violation };
            let _ = task_events.send(event).await;
        };

        let predecessor = self.readers.remove(&node);
        let events = self.events.clone();
        let reader = link.run(stream, queues, predecessor, events, watch, on_ended);
        self.readers.insert(node, reader);
    }

    /// Returns true if a member was found to have no protocol in common with this node and has not restarted since.
    /// Reports it to the owner again in that case, because it still responds.
    fn check_incompatible(&mut self, peer: &Peer) -> bool {
        let node = peer.certificate.node;
        let is_incompatible = self.incompatible.get(&node) == Some(&peer.incarnation);
        if is_incompatible {
            self.emit(node, TransportEvent::Incompatible { node });
        }
        is_incompatible
    }

    /// Presents this node's new certificate on all links. If that fails on a link, the link is closed and dialled
    /// again, with a new handshake. A peer that does not know of a new root yet refuses the certificate, and its link
    /// continues with the old one.
    pub(super) fn refresh_links(&mut self) {
        for link in self.shared.links() {
            let Some(connection) = self.connections.get(&link.connection) else {
                continue;
            };
            let id = link.connection;
            let public_key = connection.public_key;
            let stream = self.open(id, link.peer_id, vec![HELLO]);

            let shared = self.shared.clone();
            let task_events = self.task_events.clone();
            tokio::spawn(async move {
                let outcome = run_handshake(&shared, &public_key, Purpose::Refresh, stream).await;
                if matches!(outcome, Outcome::Untrusted(_) | Outcome::Failed(_)) {
                    let _ = task_events.send(TaskEvent::Close(id)).await;
                }
            });
        }
    }

    /// Returns true if a connection to a node is about to become a link: its handshake is in progress or has succeeded.
    ///
    /// Meanwhile this node starts no other connection to it. If two nodes dial each other, the one with the lower ID
    /// refuses the other's connection. Two connections therefore hardly ever become links at the same time, and no
    /// message is lost by closing one.
    pub(super) fn has_pending_link(&self, node: NodeId, dialled_only: bool) -> bool {
        self.connections
            .values()
            .any(|connection| match connection.state {
                State::Handshaking => connection.dialled && connection.node() == node,
                State::Admitted(_) => {
                    (connection.dialled || !dialled_only) && connection.node() == node
                }
                State::New | State::Closing | State::Joining | State::Linked(_) | State::Bypass => {
                    false
                }
            })
    }

    /// Returns true, and records the refusal, unless the address had one for the same reason within [`REFUSAL_REPEAT`].
    fn is_new_refusal(&mut self, address: SocketAddr, reason: String) -> bool {
        let now = Instant::now();
        if let Some((last_reason, at)) = self.refusals.get(&address)
            && *last_reason == reason
            && now - *at < REFUSAL_REPEAT
        {
            return false;
        }

        if self.refusals.len() >= REFUSALS_MAX {
            self.refusals.clear();
        }
        self.refusals.insert(address, (reason, now));
        true
    }
}

/// Returns the refusal for a node whose version is too old, worded for display on that node.
pub(crate) fn outdated_message() -> String {
    format!("{OUTDATED_PREFIX}{}{OUTDATED_SUFFIX}", Level::CURRENT)
}

/// Returns the level that a node asks for if it refuses this one's version. The handshake has only the text for that.
fn wanted_level(refusal: &Refusal) -> Option<Level> {
    let Refusal::Certificate(text) = refusal else {
        return None;
    };
    Level::from_version(
        text.strip_prefix(OUTDATED_PREFIX)?
            .strip_suffix(OUTDATED_SUFFIX)?,
    )
}

/// Waits until the peer has seen the protocol of a stream. Its name is otherwise sent only with the first data.
async fn complete_negotiation(stream: &mut Stream) {
    let _ = tokio::time::timeout(
        REFUSAL_TIMEOUT,
        futures::AsyncReadExt::read(stream, &mut [0]),
    )
    .await;
}

/// Returns the outcome of an attempt to reach a member, given that the responding node admits this one.
fn dial_outcome(member: Option<NodeId>, node: NodeId) -> dialer::Outcome {
    if member == Some(node) {
        dialer::Outcome::Admitted
    } else {
        dialer::Outcome::Refused
    }
}

fn probe_outcome(handshake: &Outcome) -> ProbeOutcome {
    match handshake {
        Outcome::Admitted(_) | Outcome::Refused(Refusal::Duplicate, _) => ProbeOutcome::Answered,
        Outcome::Refused(..) | Outcome::Untrusted(_) | Outcome::Failed(_) => ProbeOutcome::Silent,
    }
}

async fn run_handshake(
    shared: &SharedState,
    public_key: &[u8; 32],
    purpose: Purpose,
    stream: oneshot::Receiver<io::Result<(Stream, StreamProtocol)>>,
) -> Outcome {
    match stream.await {
        Ok(Ok((stream, _))) => {
            handshake::initiate(shared, public_key, purpose, &mut PeerStream::new(stream)).await
        }
        Ok(Err(error)) => Outcome::Failed(error),
        Err(_) => Outcome::Failed(io::ErrorKind::NotConnected.into()),
    }
}

//! The transport's event loop: owns libp2p's `Swarm` and the state of every connection. It never waits for the
//! transport's owner.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use libp2p::PeerId;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::{self, ConnectionId, Stream, StreamProtocol, Swarm};
use shoal_control::membership::dialer::{Dialer, HANDSHAKE_TIMEOUT};
use shoal_identity::Certificate;
use shoal_network::netlink_monitor::NetlinkMonitor;
use shoal_protocol::{Level, NodeId, WallTime};
use shoal_semaphore::{FairSemaphore, Limits, Permit};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant as TokioInstant;

use super::circuits::Circuits;
use super::command::Command;
use super::handshake::{Greeting, Outcome};
use super::link::{Link, Violation};
use super::multiaddr::{multiaddr, public_key, relay_of, socket_address};
use super::rate_limiter::RateLimiter;
use super::state::{Admission, SharedState};
use super::stream::PeerStream;
use super::swarm::{Behaviour, BehaviourEvent, build_swarm};
use super::{TransportConfig, TransportError, TransportEvent};

mod admission;
mod bypass;
mod connection;
mod dial;
mod link_streams;
mod on_demand;
pub(super) mod relay;
mod stalls;

pub(crate) use admission::outdated_message;
use connection::{Connection, State};
use dial::Dial;

/// Time that a connecting node has to complete the handshake or to start joining.
const ADMISSION_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// Limits on concurrent joins, in total and per IPv4 address or IPv6 /64. Further nodes are told to retry.
pub(super) const JOINS: Limits = Limits::new(16, 8);

/// Limits on concurrent secret requests, in total and per node. Further ones wait briefly and are then told to retry.
const SECRETS: Limits = Limits::new(8, 2);

/// Limits on the streams and refusals queued for the owner, in total and per node. Further ones are dropped.
pub(super) const OUTBOX: Limits = Limits::new(1024, 512);

/// Capacity of the queue from spawned tasks to the event loop. Tasks wait while it is full.
const TASK_EVENTS_MAX: usize = 256;

/// Interval of the check for links with expired certificates.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A message from a spawned task to the event loop.
enum TaskEvent {
    /// The outcome of a handshake with a node that this one dialled.
    OutboundHandshake {
        connection: ConnectionId,
        member: Option<NodeId>,
        address: SocketAddr,
        outcome: Outcome,
    },
    /// The first message of a handshake from a node that dialled. The response has to be sent on the stream.
    InboundHandshake {
        connection: ConnectionId,
        greeting: Greeting,
        stream: PeerStream,
    },
    /// The control stream that this node opened.
    Control {
        connection: ConnectionId,
        stream: Stream,
        level: Level,
    },
    /// A link ended, perhaps because the peer violated the protocol.
    LinkEnded {
        link: Arc<Link>,
        violation: Option<Violation>,
    },
    /// The link to a node is stalled.
    LinkStalled(NodeId),
    /// A linked node asks for a circuit.
    Hop(relay::Hop),
    /// A joining node was served.
    JoinServed {
        connection: ConnectionId,
        source: IpAddr,
        admitted: bool,
    },
    /// The connection is no longer needed.
    Close(ConnectionId),
}

type Libp2pEvent = swarm::SwarmEvent<BehaviourEvent>;

struct EventLoop {
    swarm: Swarm<Behaviour>,
    circuits: Circuits,
    /// The circuits that this node relays, by the node that asked.
    relayed: FairSemaphore<NodeId>,
    shared: Arc<SharedState>,
    events: mpsc::Sender<TransportEvent>,
    outbox: VecDeque<(TransportEvent, Permit<NodeId>)>,
    outbox_limit: FairSemaphore<NodeId>,
    task_events: mpsc::Sender<TaskEvent>,
    connections: BTreeMap<ConnectionId, Connection>,
    dialling: BTreeMap<ConnectionId, (SocketAddr, Dial)>,
    dialer: Dialer,
    /// The callers that wait for a link to a far member.
    link_waiters: BTreeMap<NodeId, Vec<oneshot::Sender<()>>>,
    /// The far members whose links were unused at the last check, and the time of the next one.
    unused: BTreeSet<NodeId>,
    unused_check: Instant,
    /// The origin of the dialer's time.
    started: Instant,
    /// For each node, the reader of its newest link until that has delivered its last event.
    readers: BTreeMap<NodeId, JoinHandle<bool>>,
    limiter: RateLimiter,
    joins: FairSemaphore<IpAddr>,
    secrets: FairSemaphore<NodeId>,
    refusals: BTreeMap<SocketAddr, (String, Instant)>,
    /// Members that have no protocol in common with this node, each with its incarnation.
    incompatible: BTreeMap<NodeId, u64>,
    last_warning: Option<Instant>,
    expiry_check: Instant,
}

/// Binds the port and spawns the event loop.
pub(super) fn start(
    config: TransportConfig,
    events: mpsc::Sender<TransportEvent>,
    commands: mpsc::Receiver<Command>,
) -> Result<Arc<SharedState>, TransportError> {
    let TransportConfig {
        key,
        listen,
        mut advertise,
        membership,
        clock,
    } = config;
    let listen = check_port(listen)?;
    if advertise.port() == 0 {
        advertise.set_port(listen.port());
    }

    let admission = Admission::new(membership)?;
    let incarnation = u64::from_le_bytes(shoal_identity::random()?);
    let shared = SharedState::new(
        key.public_key(),
        listen,
        advertise,
        incarnation,
        clock,
        admission,
    );

    let circuits = Circuits::default();
    let mut swarm = build_swarm(&key, shared.sockets.clone(), circuits.clone())?;
    start_listening(&mut swarm, listen, advertise)?;

    let (task_events, task_receiver) = mpsc::channel(TASK_EVENTS_MAX);
    let event_loop = EventLoop {
        swarm,
        circuits,
        relayed: FairSemaphore::new(relay::CIRCUITS),
        shared: shared.clone(),
        events,
        outbox: VecDeque::new(),
        outbox_limit: FairSemaphore::new(OUTBOX),
        task_events,
        connections: BTreeMap::new(),
        dialling: BTreeMap::new(),
        dialer: Dialer::new(shared.node, rand::random()),
        link_waiters: BTreeMap::new(),
        unused: BTreeSet::new(),
        unused_check: Instant::now(),
        started: Instant::now(),
        readers: BTreeMap::new(),
        limiter: RateLimiter::default(),
        joins: FairSemaphore::new(JOINS),
        secrets: FairSemaphore::new(SECRETS),
        refusals: BTreeMap::new(),
        incompatible: BTreeMap::new(),
        last_warning: None,
        expiry_check: Instant::now() + EXPIRY_CHECK_INTERVAL,
    };
    tokio::spawn(event_loop.run(commands, task_receiver));
    Ok(shared)
}

/// Fails if the port is in use. Returns the address, with the port that the system chose if it was 0.
///
/// libp2p listens with SO_REUSEPORT, with which two daemons could share a port unnoticed, so this binds without it.
fn check_port(address: SocketAddr) -> Result<SocketAddr, TransportError> {
    std::net::TcpListener::bind(address)
        .and_then(|listener| listener.local_addr())
        .map_err(|source| TransportError::Listen { address, source })
}

fn start_listening(
    swarm: &mut Swarm<Behaviour>,
    listen: SocketAddr,
    advertise: SocketAddr,
) -> Result<(), TransportError> {
    swarm
        .listen_on(multiaddr(listen))
        .map_err(|error| TransportError::Listen {
            address: listen,
            source: io::Error::other(error),
        })?;

    // 0.0.0.0 is the default, also for Docker's clients, so it has to cover the address that others are told to dial.
    // A peer that has not chosen its address yet may be dialled over either IP version.
    let needs_ipv6 = listen.ip() == Ipv4Addr::UNSPECIFIED
        && (advertise.is_ipv6() || advertise.ip().is_unspecified());
    if needs_ipv6 {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, listen.port()));
        if let Err(error) = swarm.listen_on(multiaddr(address))
            && advertise.is_ipv6()
        {
            tracing::warn!(%address, ?error, "failed to listen on IPv6; advertise an IPv4 address instead");
        }
    }
    Ok(())
}

impl EventLoop {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        mut task_receiver: mpsc::Receiver<TaskEvent>,
    ) {
        let closing = self.shared.closing.clone();
        let mut interfaces = NetlinkMonitor::addresses();

        loop {
            let wake = TokioInstant::from_std(self.next_timer());
            let events = self.events.clone();
            tokio::select! {
                event = self.swarm.select_next_some() => self.on_event(event),
                event = task_receiver.recv() => self.on_task_event(event.expect("the loop itself holds a sender")),
                command = commands.recv() => match command {
                    Some(command) => self.on_command(command),
                    None => break,
                },
                () = self.shared.changed.notified() => self.on_change(),
                () = interfaces.changed() => self.check_local_addresses(),
                () = tokio::time::sleep_until(wake) => self.on_timer(),
                permit = events.reserve(), if !self.outbox.is_empty() => match permit {
                    Ok(permit) => {
                        if let Some((event, _permit)) = self.outbox.pop_front() {
                            permit.send(event);
                        }
                    }
                    Err(_) => break,
                },
                () = closing.cancelled() => break,
            }
        }

        for link in self.shared.links() {
            link.close();
        }
    }

    fn on_event(&mut self, event: Libp2pEvent) {
        match event {
            Libp2pEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                self.on_connected(peer_id, connection_id, &endpoint);
            }
            Libp2pEvent::ConnectionClosed { connection_id, .. } => {
                if let Some(connection) = self.connections.remove(&connection_id)
                    && let State::Linked(link) = &connection.state
                {
                    link.close();
                }
            }
            Libp2pEvent::OutgoingConnectionError {
                connection_id,
                error,
                ..
            } => {
                let reason = error.to_string();
                if let Some((address, dial)) = self.dialling.remove(&connection_id) {
                    tracing::debug!(%address, %reason, "failed to dial a node");
                    let error = io::Error::new(dial::error_kind(&error), reason);
                    self.dial_failed(address, dial, error);
                }
            }
            Libp2pEvent::IncomingConnectionError {
                send_back_addr,
                error,
                ..
            } => {
                tracing::debug!(source = %send_back_addr, %error, "an incoming connection failed");
            }
            Libp2pEvent::Behaviour(BehaviourEvent::Streams(inbound)) => self.on_stream(inbound),
            Libp2pEvent::Behaviour(
                BehaviourEvent::Limits(never) | BehaviourEvent::Handshakes(never),
            ) => match never {},
            Libp2pEvent::ListenerClosed {
                reason: Err(error), ..
            }
            | Libp2pEvent::ListenerError { error, .. } => {
                tracing::error!(
                    address = %self.shared.listen,
                    %error,
                    "failed to accept connections from other nodes"
                );
            }
            _ => {} // The enum is non-exhaustive and foreign; the other events are irrelevant here.
        }
    }

    fn on_connected(&mut self, peer: PeerId, connection: ConnectionId, endpoint: &ConnectedPoint) {
        let remote = socket_address(endpoint.get_remote_address());
        let (Some(public_key), Some(remote)) = (public_key(&peer), remote) else {
            self.swarm.close_connection(connection);
            return;
        };

        let dial = self.dialling.remove(&connection);
        let deadline = Some(Instant::now() + ADMISSION_TIMEOUT);
        let relay = relay_of(endpoint.get_remote_address());
        let entry = Connection {
            peer,
            public_key,
            remote,
            relay,
            dialled: dial.is_some(),
            state: State::New,
            deadline,
        };
        self.connections.insert(connection, entry);

        match dial {
            None => self.evict_unadmitted(),
            Some((address, dial)) => self.on_dialled(connection, peer, public_key, address, dial),
        }
    }

    fn on_task_event(&mut self, event: TaskEvent) {
        match event {
            TaskEvent::OutboundHandshake {
                connection,
                member,
                address,
                outcome,
            } => {
                self.on_outbound_handshake(connection, member, address, outcome);
            }
            TaskEvent::InboundHandshake {
                connection,
                greeting,
                stream,
            } => self.on_inbound_handshake(connection, greeting, stream),
            TaskEvent::Control {
                connection,
                stream,
                level,
            } => {
                if let Some(entry) = self.connections.get(&connection)
                    && let State::Admitted(peer) = entry.state
                {
                    self.start_link(connection, peer, stream, level);
                }
            }
            TaskEvent::LinkEnded { link, violation } => self.on_link_ended(&link, violation),
            TaskEvent::LinkStalled(node) => self.redial(node),
            TaskEvent::Hop(hop) => self.relay(hop),
            TaskEvent::JoinServed {
                connection,
                source,
                admitted,
            } => self.on_join_served(connection, source, admitted),
            TaskEvent::Close(connection) => self.close(connection),
        }
    }

    fn on_link_ended(&mut self, link: &Link, violation: Option<Violation>) {
        let node = link.node();
        if let Some(reason) = violation
            && self.may_warn()
        {
            tracing::error!(%node, %reason, "closed a connection on which the peer violated the protocol");
        }

        self.close(link.connection);
        if self.shared.link(node).is_none() {
            self.dialer.unlinked(node, self.time());
            self.close_draining(node);
        }
    }

    fn on_join_served(&mut self, id: ConnectionId, source: IpAddr, admitted: bool) {
        if admitted {
            self.limiter.refund(source);
        }

        // The joining node closes the connection once it has the response. Otherwise the deadline closes it.
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.deadline = Some(Instant::now() + ADMISSION_TIMEOUT);
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Open {
                peer,
                connection,
                protocols,
                reply,
            } => {
                if self.connections.contains_key(&connection) {
                    self.swarm
                        .behaviour_mut()
                        .streams
                        .open(peer, connection, protocols, reply);
                }
            }
            Command::Link { node, reply } => self.link_on_demand(node, reply),
            Command::Probe {
                node,
                address,
                reply,
            } => self.probe(node, address, Some(reply)),
            Command::Connect { address, reply } => self.dial(address, Dial::Connect(reply)),
            Command::Close { connection } => self.close(connection),
        }
    }

    fn on_change(&mut self) {
        let changes = self.shared.take_changes();
        if let Some(far) = changes.far {
            self.dialer.set_on_demand(far);
        }
        if let Some(relays) = changes.relays {
            self.dialer.set_relays(relays);
        }
        if let Some(peers) = changes.peers {
            self.set_members(peers);
        }

        for address in changes.dials {
            self.dial_seed(address);
        }
        for node in changes.bypasses {
            self.dial_bypass(node);
        }

        if changes.retry {
            self.dialer.reset_backoff(self.time());
        }
        if changes.recheck_admission {
            self.check_admissions();
        }
        if changes.refresh_certificate {
            self.refresh_links();
        }
    }

    /// Replaces the members that the dialer keeps links with.
    fn set_members(&mut self, members: BTreeMap<NodeId, Vec<SocketAddr>>) {
        let addresses = members.values().flatten().map(SocketAddr::ip);
        self.swarm.behaviour_mut().handshakes.set_members(addresses);

        // The dialer only learns whether a new member is linked, so it is told afterwards which links are relayed.
        let now = self.time();
        let mut relayed = self.shared.links();
        relayed.retain(|link| link.relay.is_some() && !self.dialer.is_member(link.node()));
        self.dialer
            .set_members(members, |node| self.shared.link(node).is_some(), now);
        for link in &relayed {
            self.dialer.relayed(link.node());
        }
    }

    fn on_timer(&mut self) {
        self.dial_members();

        let now = Instant::now();
        let expired: Vec<_> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.is_expired(now))
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            self.close(id);
        }
        self.close_unused(now);

        if self.expiry_check <= now {
            self.expiry_check = now + EXPIRY_CHECK_INTERVAL;
            self.check_admissions();
            self.readers.retain(|_, reader| !reader.is_finished());
        }
    }

    /// Closes links to nodes that would no longer be admitted.
    fn check_admissions(&mut self) {
        let admission = self.shared.admission();
        let now = (self.shared.clock)();
        let lowest = admission.level();
        self.swarm
            .behaviour_mut()
            .streams
            .set_accepted(super::swarm::accepted_protocols(lowest));

        let mut rejected = Vec::new();
        for (id, connection) in &self.connections {
            match &connection.state {
                State::Admitted(peer) if !still_admits(&admission, &peer.certificate, now) => {
                    rejected.push(*id);
                }
                State::Linked(link)
                    if !still_admits(&admission, &link.certificate(), now)
                        || link.level < lowest =>
                {
                    tracing::debug!(node = %link.node(), "closing the link to a node that is no longer admitted");
                    link.close();
                }
                State::New | State::Handshaking | State::Closing | State::Joining => {}
                State::Admitted(_) | State::Linked(_) | State::Bypass => {}
            }
        }
        drop(admission);

        for id in rejected {
            self.close(id);
        }
    }

    fn next_timer(&self) -> Instant {
        let deadlines = self
            .connections
            .values()
            .filter_map(|connection| connection.deadline);
        let unused_check = self.dialer.has_on_demand().then_some(self.unused_check);
        deadlines
            .chain(self.next_dial())
            .chain(unused_check)
            .fold(self.expiry_check, Instant::min)
    }

    fn open(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        protocols: Vec<StreamProtocol>,
    ) -> oneshot::Receiver<io::Result<(Stream, StreamProtocol)>> {
        let (reply, stream) = oneshot::channel();
        self.swarm
            .behaviour_mut()
            .streams
            .open(peer, id, protocols, reply);
        stream
    }

    fn close(&mut self, id: ConnectionId) {
        self.swarm.close_connection(id);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.deadline = None;
            if let State::Linked(link) = std::mem::replace(&mut connection.state, State::Closing) {
                link.close();
            }
        }
    }

    fn set_state(&mut self, id: ConnectionId, state: State, limit: Duration) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.state = state;
            connection.deadline = Some(Instant::now() + limit);
        }
    }

    /// Queues an event for the owner, or drops it if `cause` has exceeded its share of the queue.
    fn emit(&mut self, cause: NodeId, event: TransportEvent) {
        if let Some(permit) = self.outbox_limit.try_acquire(cause) {
            self.outbox.push_back((event, permit));
        }
    }

    /// Returns true if another log message about a misbehaving peer is allowed: one per second.
    fn may_warn(&mut self) -> bool {
        let now = Instant::now();
        let is_allowed = self
            .last_warning
            .is_none_or(|last| now - last >= Duration::from_secs(1));
        if is_allowed {
            self.last_warning = Some(now);
        }
        is_allowed
    }
}

/// Returns true if a node that was admitted with `certificate` is neither banned nor distrusted by now.
fn still_admits(admission: &Admission, certificate: &Certificate, now: WallTime) -> bool {
    !admission.banned.contains(&certificate.node)
        && admission
            .credentials()
            .is_some_and(|(_, trust)| trust.still_admits(certificate, now))
}

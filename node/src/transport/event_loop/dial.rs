//! Dials members, seeds and probes, and reports the outcomes to the [`Dialer`](shoal_control::dialer::Dialer).

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use libp2p::PeerId;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{ConnectionId, DialError};
use libp2p::tcp::tokio::TcpStream;
use shoal_control::dialer::Outcome;
use shoal_control::view::{PathSample, ProbeOutcome};
use shoal_protocol::{NodeId, Time};
use tokio::io::Interest;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::EventLoop;
use super::connection::State;
use crate::transport::TransportEvent;
use crate::transport::multiaddr::multiaddr;

/// Timeout for the first bytes on an inbound connection.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of concurrent probes of one node. Further callers share the result of the last.
const PROBES_PER_NODE_MAX: usize = 2;

/// The purpose of a dial.
#[derive(Debug)]
pub(super) enum Dial {
    Member(NodeId),
    Seed,
    /// A liveness probe, with the callers that wait for its result.
    Probe(NodeId, Vec<oneshot::Sender<ProbeOutcome>>),
    Join(oneshot::Sender<io::Result<(PeerId, ConnectionId)>>),
}

impl EventLoop {
    /// Returns the present time of the dialer.
    pub(super) fn time(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Returns when the dialer next has something to do.
    pub(super) fn next_dial(&self) -> Option<Instant> {
        self.dialer.next_due().map(|due| self.started + due.since(Time(0)))
    }

    /// Dials the members that are due.
    pub(super) fn dial_members(&mut self) {
        let now = self.time();
        let connections = &self.connections;
        let is_connecting = |node| {
            let is_open = |state: &State| matches!(state, State::New | State::Handshaking | State::Admitted(_));
            connections.values().any(|connection| is_open(&connection.state) && connection.node() == node)
        };
        for (node, address) in self.dialer.take_due(now, is_connecting) {
            self.dial(address, Dial::Member(node));
        }
    }

    /// Dials a seed address, unless a dial to it is in progress.
    pub(super) fn dial_seed(&mut self, address: SocketAddr) {
        let is_dialled = self.dialling.values().any(|(to, _)| *to == address);
        if !self.dialer.on_discovered(address, self.time()) && !is_dialled {
            self.dial(address, Dial::Seed);
        }
    }

    /// Dials a node to check that it is alive.
    pub(super) fn probe(&mut self, node: NodeId, address: SocketAddr, reply: Option<oneshot::Sender<ProbeOutcome>>) {
        let pending = self.dialling.values_mut().filter_map(|(_, dial)| match dial {
            Dial::Probe(probed, replies) if *probed == node => Some(replies),
            Dial::Probe(..) | Dial::Member(_) | Dial::Seed | Dial::Join(_) => None,
        });
        let mut pending: Vec<_> = pending.collect();
        match pending.pop() {
            Some(last) if pending.len() + 1 >= PROBES_PER_NODE_MAX => last.extend(reply),
            Some(_) | None => self.dial(address, Dial::Probe(node, Vec::from_iter(reply))),
        }
    }

    pub(super) fn dial(&mut self, address: SocketAddr, dial: Dial) {
        let options = DialOpts::unknown_peer_id().address(multiaddr(address)).allocate_new_port().build();
        let connection = options.connection_id();
        match self.swarm.dial(options) {
            Ok(()) => {
                self.dialling.insert(connection, (address, dial));
            }
            Err(error) => self.dial_failed(address, dial, io::Error::other(error)),
        }
    }

    pub(super) fn dial_failed(&mut self, address: SocketAddr, dial: Dial, error: io::Error) {
        match dial {
            Dial::Member(node) => self.attempt_ended(Some(node), address, Outcome::Failed),
            Dial::Seed => {}
            Dial::Probe(_, replies) if error.kind() == io::ErrorKind::ConnectionRefused => {
                reply_to_probes(replies, ProbeOutcome::Refused)
            }
            Dial::Probe(_, replies) => reply_to_probes(replies, ProbeOutcome::Silent),
            Dial::Join(reply) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    /// Reports what a new connection has measured of the path to its node.
    pub(super) fn report_path(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(&id) else { return };
        let Some(round_trip) = self.sockets.round_trip(connection.remote) else { return };
        let node = connection.node();
        let sample = PathSample { round_trip, is_outbound: connection.dialled };
        self.emit(node, TransportEvent::PathMeasured { node, sample });
    }

    pub(super) fn attempt_ended(&mut self, member: Option<NodeId>, address: SocketAddr, outcome: Outcome) {
        if let Some(node) = member {
            self.dialer.on_attempt_ended(node, address, outcome, self.time());
            if matches!(outcome, Outcome::Refused | Outcome::Failed) {
                self.link_waiters.remove(&node);
            }
        }
    }
}

/// Returns the kind of the innermost I/O error that libp2p has wrapped.
pub(super) fn error_kind(error: &DialError) -> io::ErrorKind {
    let DialError::Transport(errors) = error else { return io::ErrorKind::Other };
    let first = errors.first().map(|(_, error)| error as &(dyn Error + 'static));
    let causes = std::iter::successors(first, |&error| error.source());
    causes.filter_map(|error| error.downcast_ref::<io::Error>()).last().map_or(io::ErrorKind::Other, io::Error::kind)
}

/// Sends a probe's result to its callers, some of which may have timed out.
pub(super) fn reply_to_probes(replies: Vec<oneshot::Sender<ProbeOutcome>>, outcome: ProbeOutcome) {
    for reply in replies {
        let _ = reply.send(outcome);
    }
}

/// Waits for the first bytes on an inbound connection, and rejects it if the peer has already closed it. An overloaded
/// node has a backlog of such connections, and their handshakes would starve the live ones.
pub(super) async fn wait_for_first_bytes(stream: TcpStream, end: ConnectedPoint) -> io::Result<TcpStream> {
    if end.is_listener() && timeout(FIRST_BYTES_TIMEOUT, stream.0.ready(Interest::READABLE)).await??.is_read_closed() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    Ok(stream)
}

//! Dials members, seeds and probes, and reports the outcomes to the [`Dialer`](shoal_control::dialer::Dialer).

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{ConnectionId, DialError};
use libp2p::{Multiaddr, PeerId};
use shoal_control::dialer::Outcome;
use shoal_control::view::{PathSample, ProbeOutcome};
use shoal_protocol::{NodeId, Time};
use tokio::sync::oneshot;

use super::EventLoop;
use super::connection::State;
use crate::transport::TransportEvent;
use crate::transport::multiaddr::multiaddr;

/// Maximum number of concurrent probes of one node. Further callers share the result of the last.
const PROBES_PER_NODE_MAX: usize = 2;

/// The purpose of a dial.
#[derive(Debug)]
pub(super) enum Dial {
    Member(NodeId),
    /// A member, through a relay.
    Relayed(NodeId),
    Seed,
    Bypass,
    /// A liveness probe, with the callers that wait for its result.
    Probe(NodeId, Vec<oneshot::Sender<ProbeOutcome>>),
    Connect(oneshot::Sender<io::Result<(PeerId, ConnectionId)>>),
}

impl EventLoop {
    /// Returns the present time of the dialer.
    pub(super) fn time(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Returns when the dialer next has something to do.
    pub(super) fn next_dial(&self) -> Option<Instant> {
        self.dialer
            .next_due()
            .map(|due| self.started + due.since(Time(0)))
    }

    /// Dials the members that are due.
    pub(super) fn dial_members(&mut self) {
        let now = self.time();
        let connections = &self.connections;
        let is_connecting = |node| {
            let is_open = |state: &State| {
                matches!(state, State::New | State::Handshaking | State::Admitted(_))
            };
            connections
                .values()
                .any(|connection| is_open(&connection.state) && connection.node() == node)
        };
        for (node, address) in self.dialer.take_due(now, is_connecting) {
            self.dial(address, Dial::Member(node));
            if self.dialer.was_relayed(node) {
                self.dial_relayed(node);
            }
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
    pub(super) fn probe(
        &mut self,
        node: NodeId,
        address: SocketAddr,
        reply: Option<oneshot::Sender<ProbeOutcome>>,
    ) {
        // Behind 1:1 NAT, the address that has worked is not the advertised one.
        let link = self
            .shared
            .link(node)
            .filter(|link| link.peer.dialled && link.peer.advertise == address);
        let address = link
            .and_then(|link| link.observed_address())
            .unwrap_or(address);
        let pending = self
            .dialling
            .values_mut()
            .filter_map(|(_, dial)| match dial {
                Dial::Probe(probed, replies) if *probed == node => Some(replies),
                Dial::Probe(..)
                | Dial::Member(_)
                | Dial::Relayed(_)
                | Dial::Seed
                | Dial::Bypass
                | Dial::Connect(_) => None,
            });
        let mut pending: Vec<_> = pending.collect();
        match pending.pop() {
            Some(last) if pending.len() + 1 >= PROBES_PER_NODE_MAX => last.extend(reply),
            Some(_) | None => self.dial(address, Dial::Probe(node, Vec::from_iter(reply))),
        }
    }

    pub(super) fn dial(&mut self, address: SocketAddr, dial: Dial) {
        self.dial_multiaddr(multiaddr(address), address, dial);
    }

    pub(super) fn dial_multiaddr(&mut self, multiaddr: Multiaddr, address: SocketAddr, dial: Dial) {
        let options = DialOpts::unknown_peer_id()
            .address(multiaddr)
            .allocate_new_port()
            .build();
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
            Dial::Relayed(node) => self.on_relay_failed(node),
            Dial::Seed | Dial::Bypass => {}
            Dial::Probe(node, replies) => {
                let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
                reply_to_probes(
                    replies,
                    if is_refused {
                        ProbeOutcome::Refused
                    } else {
                        ProbeOutcome::Silent
                    },
                );
                // Without a link, the dialer's attempts lead to a relay.
                if self.shared.link(node).is_some() {
                    self.dial_relayed(node);
                }
            }
            Dial::Connect(reply) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    /// Reports what a new connection has measured of the path to its node.
    pub(super) fn report_path(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        let Some(socket) = self.shared.sockets.info(connection.remote, Instant::now()) else {
            return;
        };
        let node = connection.node();
        // The hop behind a relay is taken to be as long as the one to it.
        let round_trip = socket.round_trip_min * if connection.relay.is_some() { 2 } else { 1 };
        let is_relayed = self
            .shared
            .link(node)
            .is_some_and(|link| link.relay.is_some());
        let sample = PathSample {
            round_trip,
            is_outbound: connection.dialled,
            is_relayed,
        };
        self.emit(node, TransportEvent::PathMeasured { node, sample });
    }

    pub(super) fn attempt_ended(
        &mut self,
        member: Option<NodeId>,
        address: SocketAddr,
        outcome: Outcome,
    ) {
        if let Some(node) = member {
            self.dialer
                .on_attempt_ended(node, address, outcome, self.time());
            if matches!(outcome, Outcome::Refused | Outcome::Failed) && !self.dial_relayed(node) {
                self.link_waiters.remove(&node);
            }
        }
    }
}

/// Returns the kind of the innermost I/O error that libp2p has wrapped.
pub(super) fn error_kind(error: &DialError) -> io::ErrorKind {
    let errors = match error {
        DialError::Transport(errors) => errors,
        DialError::LocalPeerId { .. } => return super::OWN_ADDRESS,
        _ => return io::ErrorKind::Other,
    };
    let first = errors
        .first()
        .map(|(_, error)| error as &(dyn Error + 'static));
    let causes = std::iter::successors(first, |&error| error.source());
    causes
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .last()
        .map_or(io::ErrorKind::Other, io::Error::kind)
}

/// Sends a probe's result to its callers, some of which may have timed out.
pub(super) fn reply_to_probes(replies: Vec<oneshot::Sender<ProbeOutcome>>, outcome: ProbeOutcome) {
    for reply in replies {
        let _ = reply.send(outcome);
    }
}

//! Dials members, seeds and probes, and reports the outcomes to the [`Dialer`](shoal_control::membership::dialer::Dialer).

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{ConnectionId, DialError};
use libp2p::{Multiaddr, PeerId};
use shoal_control::membership::dialer::Outcome;
use shoal_control::membership::view::{PathSample, ProbeOutcome};
use shoal_protocol::{NodeId, Time};
use tokio::sync::oneshot;

use super::EventLoop;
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
    /// Returns the current time on the dialer's clock.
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
        let due = self.dialer.take_due(now, |node| {
            self.connections
                .values()
                .any(|connection| connection.is_connecting() && connection.node() == node)
        });

        for (node, address) in due {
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

        let mut pending = Vec::new();
        for (_, dial) in self.dialling.values_mut() {
            if let Dial::Probe(probed, replies) = dial
                && *probed == node
            {
                pending.push(replies);
            }
        }

        let is_at_limit = pending.len() >= PROBES_PER_NODE_MAX;
        match pending.pop() {
            Some(last) if is_at_limit => last.extend(reply),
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
                let outcome = if error.kind() == io::ErrorKind::ConnectionRefused {
                    ProbeOutcome::Refused
                } else {
                    ProbeOutcome::Silent
                };
                reply_to_probes(replies, outcome);

                // Without a link, the dialer's own attempts fall back to a relay.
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
        // The hop behind a relay is assumed to be as long as the one to it.
        let hops = if connection.relay.is_some() { 2 } else { 1 };
        let round_trip = socket.round_trip_min * hops;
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

    /// Reports the outcome of a dial to the dialer, and falls back to a relay if it failed. Does nothing for a seed.
    pub(super) fn attempt_ended(
        &mut self,
        member: Option<NodeId>,
        address: SocketAddr,
        outcome: Outcome,
    ) {
        let Some(node) = member else {
            return;
        };
        self.dialer
            .on_attempt_ended(node, address, outcome, self.time());

        let has_failed = matches!(outcome, Outcome::Refused | Outcome::Failed);
        if has_failed && !self.dial_relayed(node) {
            self.link_waiters.remove(&node);
        }
    }
}

/// Returns the kind of the innermost I/O error that libp2p has wrapped.
pub(super) fn error_kind(error: &DialError) -> io::ErrorKind {
    let errors = match error {
        DialError::Transport(errors) => errors,
        DialError::LocalPeerId { .. } => return crate::transport::command::OWN_ADDRESS,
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

//! Links through a relay, for two members that cannot dial each other.
//!
//! The source opens `/shoal/relay/hop/1` on its link to the relay and names the target. The relay opens
//! `/shoal/relay/stop/1` on its link to the target, and from then on copies bytes. The target's first frame confirms
//! the circuit. Both links have to be direct, so only members use a relay, it dials nothing, and there are no loops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use libp2p::StreamProtocol;
use shoal_protocol::NodeId;
use shoal_semaphore::{Limits, Permit};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::time::timeout;

use super::dial::Dial;
use super::{EventLoop, TaskEvent};
use crate::transport::link::Link;
use crate::transport::multiaddr::circuit_address;
use crate::transport::protocols::{RELAY_HOP, RELAY_STOP};
use crate::transport::stream::PeerStream;
use crate::transport::wire;

/// Limits on the circuits that a node relays, in total and per source. Further ones are refused, and the source tries
/// its next relay.
pub(in crate::transport) const CIRCUITS: Limits = Limits::new(2048, 128);

/// Timeout for setting up a circuit, which takes one round trip.
const SETUP_TIMEOUT: Duration = Duration::from_secs(4);

/// Size of a relay's buffer for each direction of a circuit: one Yamux frame.
const BUFFER_BYTES: usize = 16 << 10;

/// A request to relay, from a source that is within its share.
pub(super) struct Hop {
    target: NodeId,
    stream: PeerStream,
    permit: Permit<NodeId>,
}

impl EventLoop {
    /// Dials a member through a relay, unless it has a working link. Returns true if an attempt to link is in progress.
    pub(super) fn dial_relayed(&mut self, node: NodeId) -> bool {
        if !self.needs_relay(node) {
            return false;
        }
        let is_dialled = self
            .dialling
            .values()
            .any(|(_, dial)| matches!(dial, Dial::Relayed(to) if *to == node));
        if is_dialled || self.has_pending_link(node, false) {
            return true;
        }

        let relay = self
            .dialer
            .relay_for(node, |relay| self.carrier(relay).is_some());
        let Some(link) = relay.and_then(|relay| self.carrier(relay)) else {
            return false;
        };

        let opening = self.open_on_link(&link, RELAY_HOP);
        let setup = async move {
            let mut stream = opening.await?;
            wire::write(&mut stream, &node).await?;
            wire::read::<()>(&mut stream).await?;
            Ok(stream)
        };
        self.circuits
            .prepare_dial(async { timeout(SETUP_TIMEOUT, setup).await? });

        let address = circuit_address(link.remote, link.peer_id);
        self.dial_multiaddr(address, link.remote, Dial::Relayed(node));
        true
    }

    pub(super) fn needs_relay(&self, node: NodeId) -> bool {
        self.shared
            .link(node)
            .is_none_or(|link| link.is_stalled() && self.may_replace(&link))
    }

    pub(super) fn on_relay_failed(&mut self, node: NodeId) {
        self.dialer.on_relay_failed(node);

        let is_dialled_directly = self
            .dialling
            .values()
            .any(|(_, dial)| matches!(dial, Dial::Member(to) if *to == node));
        if !is_dialled_directly {
            self.link_waiters.remove(&node);
        }
    }

    /// Replaces the links through a relay whose own link was replaced. They would keep the old connection open forever.
    pub(super) fn move_circuits(&mut self, relay: NodeId) {
        for link in self.shared.links() {
            if link.relay == Some(relay) {
                link.set_obsolete(true);
                self.dial_relayed(link.node());
            }
        }
    }

    /// Reads the request of a node that wants this one as its relay.
    pub(super) fn on_hop_stream(&self, from: NodeId, mut stream: PeerStream) {
        let Some(permit) = self.relayed.try_acquire(from) else {
            tracing::debug!(node = %from, "refused to relay a circuit: the limit is reached");
            return;
        };

        let task_events = self.task_events.clone();
        tokio::spawn(async move {
            if let Ok(Ok(target)) = timeout(SETUP_TIMEOUT, wire::read(&mut stream)).await
                && target != from
            {
                let hop = Hop {
                    target,
                    stream,
                    permit,
                };
                let _ = task_events.send(TaskEvent::Hop(hop)).await;
            }
        });
    }

    /// Relays a circuit until either end drops it. A request is refused by dropping its stream.
    pub(super) fn relay(&mut self, hop: Hop) {
        let Hop {
            target,
            stream,
            permit,
        } = hop;
        let Some(link) = self.carrier(target) else {
            tracing::debug!(node = %target, "refused to relay a circuit: no usable direct link to its target");
            return;
        };

        let opening = self.open_on_link(&link, RELAY_STOP);
        let setup = async {
            let mut onward = opening.await?;
            wire::write(&mut onward, &()).await?;
            io::Result::Ok(onward)
        };

        tokio::spawn(async move {
            let Ok(Ok(onward)) = timeout(SETUP_TIMEOUT, setup).await else {
                return;
            };

            let (from_source, to_source) = tokio::io::split(stream);
            let (from_target, to_target) = tokio::io::split(onward);
            let ended = tokio::select! {
                ended = copy(from_source, to_target) => ended,
                ended = copy(from_target, to_source) => ended,
            };
            tracing::debug!(node = %target, ?ended, "a relayed circuit ended");
            drop(permit);
        });
    }

    /// Confirms a circuit that ends at this node, and treats it as a new connection.
    pub(super) fn on_stop_stream(&self, relay: &Link, mut stream: PeerStream) {
        let address = circuit_address(relay.remote, relay.peer_id);
        let circuits = self.circuits.clone();
        tokio::spawn(async move {
            let setup = async {
                wire::read::<()>(&mut stream).await?;
                wire::write(&mut stream, &()).await
            };
            if let Ok(Ok(())) = timeout(SETUP_TIMEOUT, setup).await {
                circuits.accept(address, stream);
            }
        });
    }

    /// Returns the link to a node if it can carry a circuit.
    fn carrier(&self, node: NodeId) -> Option<Arc<Link>> {
        self.shared
            .link(node)
            .filter(|link| link.relay.is_none() && !link.is_stalled())
    }

    fn open_on_link(
        &mut self,
        link: &Link,
        protocol: StreamProtocol,
    ) -> impl Future<Output = io::Result<PeerStream>> + use<> {
        let tie = link.register_stream(&protocol);
        let permit = self.shared.opened.try_acquire(link.node());
        let opening = permit.map(|permit| {
            let opening = self.open(link.connection, link.peer_id, vec![protocol]);
            (permit, opening)
        });

        async move {
            let (permit, opening) = opening.ok_or(io::ErrorKind::QuotaExceeded)?;
            let (stream, _) = opening.await.map_err(|_| io::ErrorKind::NotConnected)??;
            Ok(PeerStream::on_link(stream, tie, permit, false))
        }
    }
}

async fn copy(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<u64> {
    tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await
}

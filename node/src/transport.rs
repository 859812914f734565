//! The transport: authenticated links between nodes over one TCP port, with Noise and Yamux.
//!
//! Every connection begins with the handshake `/shoal/hello/1`, in which both sides present a certificate for the key
//! that Noise has authenticated. Before that a connection can only be used to join (`/shoal/join/N`), and it is closed
//! after a timeout. Two nodes that admitted each other keep one link: the control stream `/shoal/control/3`, plus
//! streams for tunnels, API calls, certificate renewals and secrets. This module makes no decisions about the cluster:
//! its owner tells it who is a member, who is banned and who may join.
//!
//! Some protocols have several names, one for each level that this version supports. The dialling node proposes the
//! highest first, so both nodes know what the other one can read. If they have none in common, the owner learns that
//! the other node is alive but *incompatible*.
//!
//! Members are dialled until there is a link. A link ends when its connection ends, or when nothing was received on it
//! for four seconds or for the owner's longer grace period for that node. *Far* members are dialled only when a stream
//! to them is opened: see `event_loop/on_demand.rs`. Members that cannot be dialled get a relayed link.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_control::core::AccessError;
use shoal_control::membership::dialer::Relays;
use shoal_control::membership::links::LinkSample;
use shoal_control::membership::view::{PathSample, ProbeOutcome};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{NodeId, TaskId, WallTime};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use shoal_identity::{Membership, NodeKey};

mod activity;
mod batching;
mod behaviour;
mod bypass;
mod circuits;
mod command;
mod event_loop;
mod framing;
mod handshake;
mod handshake_limits;
mod join;
mod join_messages;
mod link;
mod mtu;
mod multiaddr;
mod peer;
mod protocols;
mod rate_limiter;
mod read_ahead;
mod secret;
mod send;
mod silence;
mod socket;
mod state;
mod stream;
mod swarm;
pub(crate) mod wire;

pub use self::join_messages::{JOIN_PEERS_MAX, JoinRefusal, JoinReply, JoinRequest, Renewed};
pub(crate) use event_loop::outdated_message;
pub use join::{DECISION_TIMEOUT, JoinError, RenewError, resolve};
pub use peer::{PeerRequest, PeerResponse, Seed, SeedError, Standing};
pub use secret::{SecretError, SecretKind};
pub use silence::GracePeriod;
pub use stream::PeerStream;

use command::Command;
use state::SharedState;

/// Default port for an address that has none.
pub const PORT_DEFAULT: u16 = 2377;

/// Timeout for opening a stream to a linked node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection from another cluster is reported. Members dial a missing member more often than that.
const FOREIGN_CALL_MEMORY: Duration = Duration::from_secs(30);

/// Upper bound on commands queued for the event loop. Callers wait while the queue is full.
const COMMANDS_MAX: usize = 256;

/// Settings of the transport.
#[derive(Debug)]
pub struct TransportConfig {
    pub key: NodeKey,
    /// Address to listen on. Port 0 lets the system choose.
    pub listen: SocketAddr,
    /// Address at which other nodes reach this one. Port 0 means the port that it listens on. The IP address is
    /// unspecified until the node has chosen one.
    pub advertise: SocketAddr,
    /// This node's membership, if it is in a cluster; see also [`TransportHandle::set_membership`].
    pub membership: Option<Membership>,
    /// Reads the wall clock, which decides whether certificates have expired.
    pub clock: fn() -> WallTime,
}

/// The transport failed to start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Binding the address failed.
    #[error("failed to listen on {address}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    /// The key or the membership is damaged.
    #[error(transparent)]
    Identity(#[from] shoal_identity::IdentityError),
    /// Setting up the encryption failed.
    #[error("failed to set up encryption between nodes: {0}")]
    Noise(String),
}

/// An event of the transport. For each node the order is `Up`, its messages, `Down`. A stream may be reported shortly
/// before the `Up` or after the `Down` of its node.
#[derive(Debug)]
pub enum TransportEvent {
    /// There is a new link to a node.
    Up {
        node: NodeId,
        /// The role that the node's certificate grants.
        granted: RoleGrant,
        /// Address that the node advertises.
        address: SocketAddr,
        /// Identifies this run of the node's daemon: see [`TransportHandle::send_to_incarnation`].
        incarnation: u64,
    },
    /// The link to a node is gone: the connection broke, fell silent or was closed.
    Down { node: NodeId },
    /// A member responds but supports no control protocol that this cluster can use. Reported again every few seconds
    /// for as long as that lasts.
    Incompatible { node: NodeId },
    /// A linked node sent a message.
    Message { from: NodeId, message: PeerMessage },
    /// A linked node sent data on any stream, or part of a message; or a member has probed this node.
    DataReceived { from: NodeId },
    /// A new connection with an admitted node has measured the path to it. May come before the node's `Up`.
    PathMeasured { node: NodeId, sample: PathSample },
    /// A linked node sent a kind of message that a later version added.
    Unknown {
        from: NodeId,
        /// Number of the kind.
        number: u32,
    },
    /// A node wants to join. Reported only on managers.
    Join {
        /// The node, with the secret of its join token.
        request: JoinRequest,
        /// Receives the decision, within [`DECISION_TIMEOUT`].
        reply: oneshot::Sender<Result<JoinReply, JoinRefusal>>,
    },
    /// A node that claims to have the cluster secret asks whether this one is in a cluster. Not reported on workers.
    Peer {
        /// Its proof.
        request: PeerRequest,
        /// Receives the response.
        reply: oneshot::Sender<PeerResponse>,
    },
    /// A node that claims to be a member of a cluster has dialled this one, which is in none.
    MemberCalled {
        /// The source address of the connection, with the port that the node advertises.
        address: SocketAddr,
    },
    /// A linked node wants a new certificate. Reported only on managers.
    Renew {
        from: NodeId,
        /// The node's public key (Ed25519).
        public_key: [u8; 32],
        /// Receives the new certificate or the reason for refusing it.
        reply: oneshot::Sender<Result<Renewed, String>>,
    },
    /// A linked node has presented a new certificate.
    Refreshed {
        node: NodeId,
        /// The role that the certificate grants.
        granted: RoleGrant,
    },
    /// A linked node wants a secret for one of its tasks. Reported only on managers.
    Secret {
        /// The node, as authenticated by the connection.
        from: NodeId,
        /// The task that needs the secret.
        task: TaskId,
        /// The secret that is needed.
        what: SecretKind,
        /// Receives the secret or the reason for withholding it.
        reply: oneshot::Sender<Result<Zeroizing<Vec<u8>>, AccessError>>,
    },
    /// A linked node opened a tunnel to a task.
    Tunnel {
        from: NodeId,
        /// The stream, from its first byte.
        stream: PeerStream,
    },
    /// A linked node opened a stream for many tunnels.
    Trunk {
        /// The stream, from its first byte.
        stream: PeerStream,
    },
    /// A linked node opened a tunnel for datagrams.
    Datagrams {
        from: NodeId,
        /// The stream, from its first byte.
        stream: PeerStream,
    },
    /// A linked node sends packets of the overlay networks.
    Packets {
        from: NodeId,
        /// The stream, from its first byte.
        stream: PeerStream,
    },
    /// A linked node calls this node's API.
    Api {
        from: NodeId,
        /// The stream, from its first byte.
        stream: PeerStream,
    },
    /// A node that was dialled refused this one.
    Refused {
        /// The address that was dialled.
        address: SocketAddr,
        reason: Refusal,
        /// The refusing node, if it has proved its membership in this node's cluster.
        by: Option<(NodeId, Role)>,
    },
}

/// The reason why a handshake was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The refusing node is not in a cluster.
    #[error("that node is not in a cluster")]
    NotInCluster,
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster")]
    Banned,
    /// The certificate was not accepted.
    #[error("{0}")]
    Certificate(String),
    /// The two nodes already have a link.
    #[error("the two nodes are already connected")]
    Duplicate,
}

/// The priority of a message in the queue of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Leases, pings and this node's own writes, which are sent first.
    High,
    /// Gossip and anti-entropy.
    Bulk,
}

/// A linked node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerInfo {
    pub node: NodeId,
    /// The role that the node's certificate grants.
    pub granted: RoleGrant,
    /// Address that the node advertises.
    pub address: SocketAddr,
    /// Address at the other end of the connection. If that node dialled, the port is an ephemeral one.
    pub remote: SocketAddr,
    /// The node that relays the link, in which case `remote` is its address; `None` if the link is direct.
    pub relay: Option<NodeId>,
    /// Round-trip time of the last ping; `None` before the first reply.
    pub round_trip: Option<Duration>,
}

/// Binds the port and starts the transport. It stops when the last handle is dropped or [`TransportHandle::shutdown`]
/// is called.
pub async fn spawn(
    config: TransportConfig,
    events: mpsc::Sender<TransportEvent>,
) -> Result<TransportHandle, TransportError> {
    let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
    let shared = event_loop::start(config, events, receiver)?;
    Ok(TransportHandle { shared, commands })
}

/// A handle on the transport. Clones share it.
#[derive(Debug, Clone)]
pub struct TransportHandle {
    shared: Arc<SharedState>,
    commands: mpsc::Sender<Command>,
}

impl TransportHandle {
    /// Returns the address on which the transport listens.
    pub fn listen_address(&self) -> SocketAddr {
        self.shared.listen
    }

    /// Returns the address that other nodes are told to dial.
    pub fn advertise_address(&self) -> SocketAddr {
        self.shared.advertise
    }

    /// Returns the address of a member of another cluster that has dialled this node recently.
    pub fn foreign_caller(&self) -> Option<IpAddr> {
        let (address, called) = (*self.shared.foreign_caller.lock())?;
        (called.elapsed() < FOREIGN_CALL_MEMORY).then_some(address)
    }

    /// Returns a node if it is linked.
    pub fn peer(&self, node: NodeId) -> Option<PeerInfo> {
        self.shared.link(node).map(|link| state::peer_info(&link))
    }

    /// Returns the linked nodes.
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.shared
            .links()
            .iter()
            .map(|link| state::peer_info(link))
            .collect()
    }

    /// Records the round-trip time of a ping, for [`PeerInfo::round_trip`].
    pub fn record_round_trip(&self, node: NodeId, round_trip: Duration) {
        if let Some(link) = self.shared.link(node) {
            link.record_round_trip(round_trip);
        }
    }

    /// Sets how long the link to a node may stay silent before it is closed, unless a new connection works sooner.
    pub fn set_grace_period(&self, node: NodeId, grace_period: GracePeriod) {
        if let Some(link) = self.shared.link(node) {
            link.set_grace_period(grace_period);
        }
    }

    /// Returns the current state of all links.
    pub fn sample_links(&self) -> BTreeMap<NodeId, LinkSample> {
        self.shared
            .links()
            .iter()
            .map(|link| (link.node(), self.shared.sample(link)))
            .collect()
    }

    /// Replaces the nodes through which members are dialled if a direct attempt fails.
    pub fn set_relays(&self, relays: Relays) {
        self.shared.change(|changes| changes.relays = Some(relays));
    }

    /// Replaces the members to keep links with. Those without a link are dialled until there is one. Links to other
    /// nodes stay open.
    pub fn set_peers(&self, peers: BTreeMap<NodeId, Vec<SocketAddr>>) {
        self.shared.change(|changes| changes.peers = Some(peers));
    }

    /// Replaces the members that are dialled only when a stream to them is opened.
    pub fn set_far(&self, far: BTreeSet<NodeId>) {
        self.shared.change(|changes| changes.far = Some(far));
    }

    /// Dials an address once, without knowing which node is there. If it works, an `Up` event follows.
    pub fn dial(&self, address: SocketAddr) {
        self.shared.change(|changes| {
            changes.dials.insert(address);
            while changes.dials.len() > state::DIALS_MAX {
                changes.dials.pop_last();
            }
        });
    }

    /// Replaces the set of removed nodes. Their links are closed and their handshakes refused.
    pub fn set_banned(&self, banned: BTreeSet<NodeId>) {
        self.shared.admission_mut().banned = banned;
        self.shared
            .change(|changes| changes.recheck_admission = true);
    }

    /// Replaces this node's membership and presents the new certificate on all links, which stay open. Links to members
    /// of another cluster are closed; without a membership all links are.
    pub fn set_membership(&self, membership: Option<Membership>) -> Result<(), TransportError> {
        self.shared.admission_mut().set_membership(membership)?;
        self.shared.change(|changes| {
            changes.recheck_admission = true;
            changes.retry = true;
            changes.refresh_certificate = true;
        });
        Ok(())
    }

    /// Replaces the roots and members of the replicated state, which decide who is admitted. Links to nodes that are no
    /// longer admitted are closed.
    pub fn set_trust(&self, trust: shoal_control::core::Trust) -> Result<(), TransportError> {
        self.shared.admission_mut().set_replicated(trust)?;
        self.shared.change(|changes| {
            changes.recheck_admission = true;
            changes.retry = true;
        });
        Ok(())
    }

    /// Returns the public key (Ed25519) of a linked node, as authenticated by its connection.
    pub fn public_key(&self, node: NodeId) -> Option<[u8; 32]> {
        multiaddr::public_key(&self.shared.link(node)?.peer_id)
    }

    /// Closes the link to a node. If the node is a known member, it is dialled again.
    pub fn disconnect(&self, node: NodeId) {
        if let Some(link) = self.shared.link(node) {
            link.close();
        }
    }

    /// Dials an address with a new connection, on which `node` has to complete a handshake within `timeout`.
    pub async fn probe(
        &self,
        node: NodeId,
        address: SocketAddr,
        timeout: Duration,
    ) -> ProbeOutcome {
        let probing = async {
            let (reply, outcome) = oneshot::channel();
            let command = Command::Probe {
                node,
                address,
                reply,
            };
            self.commands.send(command).await.ok()?;
            outcome.await.ok()
        };

        match tokio::time::timeout(timeout, probing).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) | Err(_) => ProbeOutcome::Silent,
        }
    }

    /// Opens a tunnel to a linked node, for a connection to one of its tasks.
    pub async fn open_tunnel(&self, node: NodeId) -> io::Result<PeerStream> {
        self.open(node, protocols::TUNNEL).await
    }

    /// Opens a stream for many tunnels to a linked node. The token is cancelled when the stream's link is replaced.
    pub async fn open_trunk(&self, node: NodeId) -> io::Result<(PeerStream, CancellationToken)> {
        let link = tokio::time::timeout(OPEN_TIMEOUT, self.link_to(node)).await?;
        let link = link.ok_or(io::ErrorKind::NotConnected)?;

        let stream = self.open(node, protocols::TRUNK).await?;
        Ok((stream, link.retired.child_token()))
    }

    /// Opens a tunnel for datagrams to a linked node. If the node's version does not support them, the first read
    /// fails.
    pub async fn open_datagrams(&self, node: NodeId) -> io::Result<PeerStream> {
        self.open(node, protocols::DATAGRAMS).await
    }

    /// Opens a stream for packets of the overlay networks to a linked node.
    pub async fn open_packets(&self, node: NodeId) -> io::Result<PeerStream> {
        self.open(node, protocols::PACKETS).await
    }

    /// Opens a connection to the API of a linked node.
    pub async fn open_api(&self, node: NodeId) -> io::Result<PeerStream> {
        self.open(node, protocols::API).await
    }

    /// Ends all links and stops listening. Returns once that is done.
    pub async fn shutdown(&self) {
        self.shared.closing.cancel();
        self.commands.closed().await;
    }

    async fn open(&self, node: NodeId, protocol: libp2p::StreamProtocol) -> io::Result<PeerStream> {
        let permit = self
            .shared
            .opened
            .try_acquire(node)
            .ok_or(io::ErrorKind::QuotaExceeded)?;

        let opening = async {
            let link = self
                .link_to(node)
                .await
                .ok_or(io::ErrorKind::NotConnected)?;

            let tie = link.register_stream(&protocol);
            let is_framed = protocols::FRAMED.contains(&protocol);

            let (stream, _) = self
                .open_on(link.peer_id, link.connection, vec![protocol])
                .await?;
            Ok(PeerStream::on_link(stream, tie, permit, is_framed))
        };

        tokio::time::timeout(OPEN_TIMEOUT, opening)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Returns the link to a node. Dials a far node that has none.
    async fn link_to(&self, node: NodeId) -> Option<Arc<link::Link>> {
        if self.shared.link(node).is_none() {
            let (reply, finished) = oneshot::channel();
            self.commands
                .send(Command::Link { node, reply })
                .await
                .ok()?;
            let _ = finished.await;
        }
        self.shared.link(node)
    }

    async fn open_on(
        &self,
        peer: libp2p::PeerId,
        connection: libp2p::swarm::ConnectionId,
        protocols: Vec<libp2p::StreamProtocol>,
    ) -> io::Result<(libp2p::Stream, libp2p::StreamProtocol)> {
        let (reply, opened) = oneshot::channel();
        let command = Command::Open {
            peer,
            connection,
            protocols,
            reply,
        };
        self.commands
            .send(command)
            .await
            .map_err(|_| io::ErrorKind::NotConnected)?;

        opened.await.map_err(|_| io::ErrorKind::NotConnected)?
    }
}

/// Passes another node's request to the transport's owner and waits for the decision. Returns `None` if there is none
/// within `limit`, which includes the time that the event spends in the queue.
async fn request_decision<T>(
    events: &mpsc::Sender<TransportEvent>,
    limit: Duration,
    event: impl FnOnce(oneshot::Sender<T>) -> TransportEvent,
) -> Option<T> {
    let (reply, decision) = oneshot::channel();
    let decide = async {
        events.send(event(reply)).await.ok()?;
        decision.await.ok()
    };
    tokio::time::timeout(limit, decide).await.ok()?
}

#[cfg(test)]
mod tests;

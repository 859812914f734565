//! What the handles of the transport ask of its event loop.

use std::io;
use std::net::SocketAddr;

use libp2p::PeerId;
use libp2p::swarm::{ConnectionId, StreamProtocol};
use shoal_control::membership::view::ProbeOutcome;
use shoal_protocol::NodeId;
use tokio::sync::oneshot;

use super::behaviour::OpenReply;

/// The error kind of a dial that has reached this node itself.
pub(super) const OWN_ADDRESS: io::ErrorKind = io::ErrorKind::AlreadyExists;

/// A request from a handle to the event loop.
#[derive(Debug)]
pub(super) enum Command {
    /// Opens a stream on a connection, with the first of these protocols that the peer supports.
    Open {
        peer: PeerId,
        connection: ConnectionId,
        protocols: Vec<StreamProtocol>,
        reply: OpenReply,
    },
    /// Dials a far member. Drops `reply` once there is a link or the attempt has failed.
    Link {
        node: NodeId,
        reply: oneshot::Sender<()>,
    },
    /// Dials a new connection and replies whether the node completes a handshake.
    Probe {
        node: NodeId,
        address: SocketAddr,
        reply: oneshot::Sender<ProbeOutcome>,
    },
    /// Dials a connection that will carry no link, in order to join or to probe the path MTU.
    Connect {
        address: SocketAddr,
        reply: oneshot::Sender<io::Result<(PeerId, ConnectionId)>>,
    },
    /// Closes a connection.
    Close { connection: ConnectionId },
}

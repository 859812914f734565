//! The state of one connection, from its first byte until it carries a link or is closed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use libp2p::PeerId;
use shoal_protocol::NodeId;

use crate::transport::link::{Link, Peer};

/// The state of a connection.
#[derive(Debug)]
pub(super) enum State {
    /// The peer has not sent anything yet.
    New,
    /// A handshake is in progress that may result in a link.
    Handshaking,
    /// The connection serves a probe or its handshake was refused, so it will be closed.
    Closing,
    /// A node uses the connection to join, or this node uses it to probe the path MTU.
    Joining,
    /// Both nodes have admitted each other. The control stream follows.
    Admitted(Peer),
    /// The connection carries the link.
    Linked(Arc<Link>),
    /// The connection carries the bypass of a link.
    Bypass,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) peer: PeerId,
    pub(super) public_key: [u8; 32],
    /// Address at the other end; the relay's if there is one.
    pub(super) remote: SocketAddr,
    pub(super) relay: Option<NodeId>,
    pub(super) dialled: bool,
    pub(super) state: State,
    pub(super) deadline: Option<Instant>,
}

impl Connection {
    pub(super) fn node(&self) -> NodeId {
        NodeId::from_public_key(&self.public_key)
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Returns true if the connection carries no link yet, but may still do so.
    pub(super) fn is_connecting(&self) -> bool {
        matches!(
            self.state,
            State::New | State::Handshaking | State::Admitted(_)
        )
    }

    /// Returns true if the peer dialled and is not admitted yet. A connection that is being closed does not count.
    pub(super) fn is_unadmitted(&self) -> bool {
        match self.state {
            State::New | State::Handshaking | State::Closing | State::Joining => {
                !self.dialled && self.deadline.is_some()
            }
            State::Admitted(_) | State::Linked(_) | State::Bypass => false,
        }
    }
}

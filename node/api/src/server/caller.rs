//! Who sends a request: for the log, and for the share of what all callers of the API use together.

use std::fmt;
use std::net::IpAddr;

use axum::http::Extensions;
use shoal_control::connections::network;
use shoal_control::quota::Source;
use shoal_protocol::NodeId;
use shoal_protocol::token::Role;

/// The sender of a request, which the socket or port adds to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) who: Who,
    /// True on a socket that only reads.
    pub(crate) reads_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Who {
    /// This daemon itself.
    Daemon,
    /// A program on a Unix socket. The process ID is 0 if the program is in a container.
    Program { uid: u32, pid: i32 },
    /// A client on a TCP port, with the name in its certificate if it has one.
    Client { address: IpAddr, name: Option<String> },
    /// Another node of the cluster.
    Node(NodeId),
}

/// The account on which the requests and connections of a caller are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Account {
    Daemon,
    User(u32),
    /// A user on a socket that only reads.
    Reader(u32),
    /// An IPv4 address or an IPv6 /64 network.
    Address(IpAddr),
    Node(NodeId),
}

impl Source for Account {
    fn is_own(&self) -> bool {
        match self {
            Self::Daemon | Self::User(_) => true,
            Self::Address(address) => address.is_loopback(),
            Self::Reader(_) | Self::Node(_) => false,
        }
    }
}

impl Caller {
    /// Returns the sender of a request with these extensions. One that came from no socket is this daemon's own.
    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        let peer = extensions.get::<FromPeer>().map(|from| Self { who: Who::Node(from.0), reads_only: false });
        let known = peer.or_else(|| extensions.get::<Self>().cloned());
        known.unwrap_or(Self { who: Who::Daemon, reads_only: false })
    }

    pub(crate) fn account(&self) -> Account {
        match &self.who {
            Who::Daemon => Account::Daemon,
            Who::Program { uid, .. } if self.reads_only => Account::Reader(*uid),
            Who::Program { uid, .. } => Account::User(*uid),
            Who::Client { address, .. } => Account::Address(network(*address)),
            Who::Node(node) => Account::Node(*node),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.who {
            Who::Daemon => f.write_str("this daemon"),
            Who::Program { uid, pid: 0 } => write!(f, "uid {uid}, in a container"),
            Who::Program { uid, pid } => write!(f, "uid {uid}, pid {pid}"),
            Who::Client { address, name: Some(name) } => write!(f, "{name:?} at {address}"),
            Who::Client { address, name: None } => write!(f, "{address}"),
            Who::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// Marks a request that came from another node, with that node's ID and role. The engine behind this node never gets
/// these requests unchanged.
#[derive(Debug, Clone, Copy)]
pub struct FromPeer(pub NodeId, pub Role);

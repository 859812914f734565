//! Identifies the caller of a request, for the audit log and for per-caller quotas.

use std::fmt;
use std::net::IpAddr;

use axum::http::Extensions;
use shoal_control::network::connections::client_key;
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_semaphore::Source;

/// The sender of a request. The listener adds it to the request's extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) identity: Identity,
    /// True on a read-only socket, and for a read-only key.
    pub(crate) read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Identity {
    /// This daemon itself.
    Daemon,
    /// A process on a Unix socket. The PID is 0 if the process is in a container.
    UnixProcess { uid: u32, pid: i32 },
    /// A client on a TCP port, with the common name of its certificate if it has one.
    TcpClient {
        address: IpAddr,
        name: Option<String>,
    },
    /// Another node of the cluster.
    Node(NodeId),
}

/// The key under which a caller's requests and connections count against the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuotaKey {
    Daemon,
    User(u32),
    /// A user on a read-only socket.
    ReadOnlyUser(u32),
    /// An IPv4 address or an IPv6 /64 network.
    Address(IpAddr),
    Node(NodeId),
}

impl Source for QuotaKey {
    fn is_local(&self) -> bool {
        match self {
            Self::Daemon | Self::User(_) => true,
            Self::Address(address) => address.is_loopback(),
            Self::ReadOnlyUser(_) | Self::Node(_) => false,
        }
    }
}

impl Caller {
    /// Returns the sender of a request with these extensions. A request that names none is internal to the daemon.
    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        if let Some(FromPeer(node, _)) = extensions.get() {
            return Self {
                identity: Identity::Node(*node),
                read_only: false,
            };
        }

        let mut caller = extensions.get::<Self>().cloned().unwrap_or(Self {
            identity: Identity::Daemon,
            read_only: false,
        });
        caller.read_only |= super::session::key(extensions).is_some_and(|key| key.read_only);
        caller
    }

    pub(crate) fn quota_key(&self) -> QuotaKey {
        match &self.identity {
            Identity::Daemon => QuotaKey::Daemon,
            Identity::UnixProcess { uid, .. } if self.read_only => QuotaKey::ReadOnlyUser(*uid),
            Identity::UnixProcess { uid, .. } => QuotaKey::User(*uid),
            Identity::TcpClient { address, .. } => QuotaKey::Address(client_key(*address)),
            Identity::Node(node) => QuotaKey::Node(*node),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.identity {
            Identity::Daemon => f.write_str("this daemon"),
            Identity::UnixProcess { uid, pid: 0 } => write!(f, "uid {uid}, in a container"),
            Identity::UnixProcess { uid, pid } => write!(f, "uid {uid}, pid {pid}"),
            Identity::TcpClient {
                address,
                name: Some(name),
            } => write!(f, "{name:?} at {address}"),
            Identity::TcpClient {
                address,
                name: None,
            } => write!(f, "{address}"),
            Identity::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// Marks a request that came from another node, with that node's ID and role. The local Docker Engine never gets these
/// requests unchanged.
#[derive(Debug, Clone, Copy)]
pub struct FromPeer(pub NodeId, pub Role);

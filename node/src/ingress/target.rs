//! The addresses with which the ingress connects to a local task.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use shoal_network::return_path;

/// The ways to a local task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    /// The way to the address that the driver reports.
    pub(super) ipv4: Way,
    /// The way by which the task sees an IPv6 client. Only TCP takes it, since only a handshake shows without a loss
    /// whether the task listens on IPv6.
    pub(super) ipv6: Option<Way>,
}

/// The two ends of a connection to a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Way {
    pub(super) address: SocketAddr,
    /// The address that the task sees; `None` for one of this machine's own.
    pub(super) source: Option<SocketAddr>,
}

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Self {
        let source = None;
        Self {
            ipv4: Way { address, source },
            ipv6: None,
        }
    }
}

impl Way {
    /// Creates a socket that has the source address, and is not connected yet.
    pub(super) fn socket(&self, kind: SocketType) -> io::Result<OwnedFd> {
        let family = match self.address {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(family, kind, flags, None)?;

        if let Some(source) = self.source {
            return_path::bind(&socket, source)?;
        }
        Ok(socket)
    }
}

//! A netlink monitor that reports changes of nftables rules, routes or addresses, such as those of a firewall restart.
//! It does not see iptables-legacy rules.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

/// Multicast group bit for all nftables changes. Source: `linux/netfilter/nfnetlink.h`, `NFNLGRP_NFTABLES`.
const NFTABLES: u32 = 1 << 6;

/// Multicast group bits for changes of routing rules, and of IPv4 routes and settings. Source: `linux/rtnetlink.h`,
/// `RTNLGRP_IPV4_ROUTE`, `RTNLGRP_IPV4_RULE`, `RTNLGRP_IPV6_RULE` and `RTNLGRP_IPV4_NETCONF`.
const ROUTING: u32 = 1 << 6 | 1 << 7 | 1 << 18 | 1 << 23;

/// Multicast group bits for changes of interfaces and their addresses. Source: `linux/rtnetlink.h`, `RTNLGRP_LINK`,
/// `RTNLGRP_IPV4_IFADDR` and `RTNLGRP_IPV6_IFADDR`.
const INTERFACES: u32 = 1 | 1 << 4 | 1 << 8;

/// Debounce delay. Other processes make changes in bursts, and some never stop.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Size of the receive buffer in bytes. Messages are not parsed, so truncation is harmless.
const MESSAGE_BYTES: usize = 64;

/// Watches the network namespace in which it was opened.
pub struct NetlinkMonitor {
    /// `None` if subscribing to the notifications failed.
    socket: Option<AsyncFd<OwnedFd>>,
    /// When the pending changes are reported.
    due: Option<Instant>,
}

impl NetlinkMonitor {
    /// Watches the nftables rules.
    pub fn nftables() -> Self {
        Self::open(Some(NETFILTER), NFTABLES)
    }

    /// Watches the routes, the routing rules and the forwarding setting.
    pub fn routes() -> Self {
        Self::open(None, ROUTING)
    }

    /// Watches the interfaces, their addresses and the routing.
    pub fn addresses() -> Self {
        Self::open(None, INTERFACES | ROUTING)
    }

    fn open(protocol: Option<Protocol>, groups: u32) -> Self {
        let socket = subscribe(protocol, groups).inspect_err(|error| {
            tracing::warn!(
                %error,
                "failed to subscribe to netlink notifications; network changes are noticed only every 30 s"
            );
        });

        Self {
            socket: socket.ok(),
            due: None,
        }
    }

    /// Waits until something has changed since the last call. Cancel safe.
    pub async fn changed(&mut self) {
        let Some(socket) = &self.socket else {
            return std::future::pending().await;
        };
        let Ok(mut ready) = socket.readable().await else {
            return std::future::pending().await;
        };

        let due = *self.due.get_or_insert_with(|| Instant::now() + DEBOUNCE);
        sleep_until(due).await;
        self.due = None;

        // Drain the socket. The kernel returns `NOBUFS` once after it has dropped messages.
        let mut message = [0; MESSAGE_BYTES];
        while matches!(
            recv(socket, &mut message, RecvFlags::empty()),
            Ok(_) | Err(Errno::NOBUFS | Errno::INTR)
        ) {}
        ready.clear_ready();
    }
}

/// Opens a netlink socket that receives the notifications of some multicast groups.
fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<AsyncFd<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;

    // SAFETY: the descriptor is owned, so it stays open and the same for as long as it is registered.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }.map_err(io::Error::from)
}

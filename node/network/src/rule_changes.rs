//! Tells whether any program has changed the machine's packet rules, such as a restart of its firewall. Rules of
//! iptables-legacy are not among them.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

/// Bit of the group that gets all changes of nftables. Source: `linux/netfilter/nfnetlink.h`, `NFNLGRP_NFTABLES`.
const NFTABLES: u32 = 1 << 6;

/// Size of the buffer in bytes. What a message says does not matter, so longer ones are cut.
const MESSAGE_BYTES: usize = 64;

/// A watch on the packet rules of the network namespace in which it was opened.
pub struct RuleChanges(OwnedFd);

impl RuleChanges {
    pub fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(NETFILTER))?;
        bind(&socket, &SocketAddrNetlink::new(0, NFTABLES))?;
        Ok(Self(socket))
    }

    /// Returns whether rules have changed since the last call. Does not wait.
    pub fn take(&self) -> bool {
        let (mut message, mut has_any) = ([0; MESSAGE_BYTES], false);
        loop {
            match recv(&self.0, &mut message, RecvFlags::empty()) {
                // The kernel may have dropped further messages.
                Ok(_) | Err(Errno::NOBUFS | Errno::INTR) => has_any = true,
                Err(_) => return has_any,
            }
        }
    }
}

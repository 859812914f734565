//! The sockets of a DNS server, and how containers find those in their own network namespace.
//!
//! Port 53 is left to the container, which may be a DNS server itself. So the daemon listens on another port there, and
//! packet rules lead what is for 127.0.0.11:53 to them, as with Docker Engine. Source: moby,
//! `daemon/libnetwork/resolver_unix.go`.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use super::{PORT, RESOLVER};
use crate::kernel::nft_within;
use crate::overlay::namespace;

/// Upper bound on TCP connections that wait to be accepted.
const BACKLOG: i32 = 64;

/// Port on which a container's DNS server listens, unless the container uses it. It is the same after a restart of the
/// daemon, because the kernel goes on sending the datagrams of a client's socket to the port to which it sent the first
/// one.
const STEADY_PORT: u16 = 15_353;

/// The sockets of one DNS server.
pub(super) struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
}

impl Sockets {
    /// Opens a port in this thread's network namespace, whose loopback interface may not be up yet. With port 0 the
    /// kernel chooses one for each socket.
    pub(super) fn open(address: Ipv4Addr, port: u16) -> io::Result<Self> {
        let address = SocketAddr::from((address, port));
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let udp = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
        let tcp = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
        for socket in [&udp, &tcp] {
            sockopt::set_ip_freebind(socket, true)?;
            sockopt::set_socket_reuseaddr(socket, true)?;
            bind(socket, &address)?;
        }
        listen(&tcp, BACKLOG)?;
        Ok(Self { udp: udp.into(), tcp: tcp.into() })
    }

    /// Opens the sockets of a container, and makes them answer at [`RESOLVER`].
    pub(super) async fn open_within(container: &File) -> io::Result<Self> {
        let open = || Self::open(RESOLVER, STEADY_PORT).or_else(|_| Self::open(RESOLVER, 0));
        let sockets = namespace::within(container, open)?;
        let rules = rules(sockets.udp.local_addr()?.port(), sockets.tcp.local_addr()?.port());
        match nft_within(container, &rules).await {
            Ok(_) => Ok(sockets),
            Err(error) => {
                tracing::debug!(%error, "a container's port 53 is taken for its DNS server, as there are no packet rules");
                namespace::within(container, || Self::open(RESOLVER, PORT))
            }
        }
    }
}

/// Returns the commands that lead queries to these ports, and give late answers the port that they are expected from.
/// The first rules that change an address win, so these come before those of Docker Engine.
fn rules(udp: u16, tcp: u16) -> String {
    let (mut to, mut from) = (String::new(), String::new());
    for (protocol, port) in [("udp", udp), ("tcp", tcp)] {
        to += &format!("ip daddr {RESOLVER} {protocol} dport {PORT} dnat to {RESOLVER}:{port}\n");
        from += &format!("ip saddr {RESOLVER} {protocol} sport {port} snat to {RESOLVER}:{PORT}\n");
    }
    format!(
        "table ip shoal-dns {{}}\ndelete table ip shoal-dns\ntable ip shoal-dns {{\n\
         chain output {{ type nat hook output priority -110;\n{to}}}\n\
         chain postrouting {{ type nat hook postrouting priority 90;\n{from}}}\n}}\n"
    )
}

//! The sockets of a DNS server, and the redirect of port 53 to them inside a container.
//!
//! Port 53 is left to the container, which may be a DNS server itself. As with Docker Engine, the daemon listens on
//! another port, and packet rules redirect 127.0.0.11:53 to it. Source: moby, `daemon/libnetwork/resolver_unix.go`.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use super::{PORT, RESOLVER};
use crate::kernel::nft_in_namespace;
use crate::overlay::namespace;
use crate::systemd::{self, Kept};

/// Maximum number of TCP connections that wait to be accepted.
const BACKLOG: i32 = 64;

/// The port of a container's DNS server, unless the container uses it. It is below the ephemeral range, so no client
/// socket can receive the queries while the daemon is down.
const PREFERRED_PORT: u16 = 15_353;

/// The sockets of one DNS server.
pub(super) struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    pub(super) kept: [Kept; 2],
}

impl Sockets {
    /// Opens a port in this thread's network namespace, whose loopback interface may not be up yet. With port 0 the
    /// kernel chooses one for each socket.
    pub(super) fn open(address: Ipv4Addr, port: u16) -> io::Result<Self> {
        let address = SocketAddr::from((address, port));
        let (udp, kept_udp) =
            systemd::inherit_or_open("udp", address, || bind_socket(SocketType::DGRAM, address))?;
        let (tcp, kept_tcp) =
            systemd::inherit_or_open("tcp", address, || bind_socket(SocketType::STREAM, address))?;
        listen(&tcp, BACKLOG)?;

        Ok(Self {
            udp: udp.into(),
            tcp: tcp.into(),
            kept: [kept_udp, kept_tcp],
        })
    }

    /// Opens the sockets of a container, and makes them reachable at port 53 of [`RESOLVER`].
    pub(super) async fn open_in_container(container: &File) -> io::Result<Self> {
        let (sockets, has_rules) = namespace::run_in(container, Self::open_redirect_target)?;
        // Setting the rules again would take 50 ms per container, during which a restarted daemon serves no queries.
        if has_rules {
            return Ok(sockets);
        }

        let udp_port = sockets.udp.local_addr()?.port();
        let tcp_port = sockets.tcp.local_addr()?.port();
        let rules = redirect_rules(udp_port, tcp_port);

        match nft_in_namespace(container, &rules).await {
            Ok(_) => Ok(sockets),
            Err(error) => {
                tracing::debug!(%error, "failed to redirect a container's DNS queries; binding its port 53 instead");
                namespace::run_in(container, || Self::open(RESOLVER, PORT))
            }
        }
    }

    /// Opens [`PREFERRED_PORT`], or else ephemeral ports. Also returns whether port 53 is already redirected there.
    fn open_redirect_target() -> io::Result<(Self, bool)> {
        match Self::open(RESOLVER, PREFERRED_PORT) {
            Ok(sockets) => {
                let has_rules = sockets.is_redirected();
                Ok((sockets, has_rules))
            }
            Err(error) => {
                tracing::debug!(%error, "failed to bind the preferred DNS port of a container; using ephemeral ports");
                Ok((Self::open(RESOLVER, 0)?, false))
            }
        }
    }

    /// Returns true if a previous daemon's rules already redirect port 53 to these sockets. It probes with an empty
    /// datagram, which the server ignores.
    fn is_redirected(&self) -> bool {
        let sent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))
            .and_then(|probe| probe.send_to(&[], (RESOLVER, PORT)));
        sent.is_ok() && self.udp.peek_from(&mut []).is_ok()
    }
}

fn bind_socket(kind: SocketType, address: SocketAddr) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, kind, flags, None)?;
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &address)?;
    Ok(socket)
}

/// Returns the `nft` commands that redirect queries to these ports and restore port 53 in the responses.
///
/// The rules rewrite the ports in each packet. With NAT the kernel would track all of the container's connections,
/// which makes every packet 10 % slower and limits the number of connections. The rules run last for queries and first
/// for responses, so a container's own firewall sees only port 53.
fn redirect_rules(udp: u16, tcp: u16) -> String {
    // ICMP "port unreachable" quotes the query, and the client matches it by the port at bit 240. `nft` does not fix
    // the checksum after rewriting that port, so an unused field absorbs the difference.
    let refusal = format!(
        "@th,240,16 {udp} @th,240,16 set {PORT} @th,48,16 set {}",
        udp.wrapping_sub(PORT)
    );

    format!(
        "table ip shoal-dns {{}}\ndelete table ip shoal-dns\ntable ip shoal-dns {{\n\
         chain queries {{ type filter hook input priority 400; ip daddr != {RESOLVER} accept;\n\
         udp dport {PORT} udp dport set {udp}; tcp dport {PORT} tcp dport set {tcp}; }}\n\
         chain answers {{ type filter hook output priority -400; ip saddr != {RESOLVER} accept;\n\
         udp sport {udp} udp sport set {PORT}; tcp sport {tcp} tcp sport set {PORT};\n\
         icmp type destination-unreachable {refusal}; }}\n}}\n"
    )
}

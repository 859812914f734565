//! Probes of paths: ICMP echo requests (RFC 792), to which the other node's kernel replies without its daemon.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with, sockopt,
};
use shoal_control::network::overlay::paths::Event;
use tokio::net::UdpSocket;

const ECHO_REQUEST: u8 = 8;
const IP_HEADER_BYTES: u16 = 20;

/// Size of the receive buffer, which holds full-size replies from a thousand nodes at once.
const BUFFER_BYTES: usize = 4 << 20;

/// A ping socket (icmp(7)). The kernel fills in the identifier and checksum, and delivers only this socket's replies.
pub(super) struct ProbeSocket(UdpSocket);

impl ProbeSocket {
    /// Opens the socket in this thread's namespace, which must be the router's.
    pub(super) fn open() -> io::Result<Self> {
        let group = rustix::process::getegid().as_raw();
        fs::write(
            "/proc/sys/net/ipv4/ping_group_range",
            format!("{group} {group}"),
        )?;

        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(
            AddressFamily::INET,
            SocketType::DGRAM,
            flags,
            Some(ipproto::ICMP),
        )?;

        // This fails in a user namespace. Probes whose replies overflow the buffer are repeated.
        let _ = sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES);
        UdpSocket::from_std(socket.into()).map(Self)
    }

    /// Sends a packet of `bytes`. One that cannot be sent counts as lost.
    pub(super) fn send(&self, to: Ipv4Addr, bytes: u16) {
        let mut request = vec![ECHO_REQUEST];
        request.resize(bytes.saturating_sub(IP_HEADER_BYTES).into(), 0);

        let destination = SocketAddr::from((to, 0));
        if let Err(error) = sendto(&self.0, &request, SendFlags::empty(), &destination) {
            tracing::trace!(%to, %error, "failed to send a probe");
        }
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        self.0.readable().await
    }

    /// Returns the replies that have arrived.
    pub(super) fn replies(&self) -> impl Iterator<Item = Event> {
        let mut reply = Vec::with_capacity(u16::MAX.into());
        std::iter::from_fn(move || {
            reply.clear();
            let Ok((length, SocketAddr::V4(from))) = self.0.try_recv_buf_from(&mut reply) else {
                return None;
            };
            let bytes = u16::try_from(length).ok()?.saturating_add(IP_HEADER_BYTES);
            Some(Event::Reply(*from.ip(), bytes))
        })
    }
}

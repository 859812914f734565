//! A UDP socket, for a published port or the DNS server, that replies from the address that the client sent to.
//!
//! If a socket listens on all addresses, the routing table chooses the source of a reply, and a client that sent to
//! another of the node's addresses would drop the reply. So the kernel is asked for the destination of each datagram
//! (`IP_PKTINFO`, ip(7), and RFC 3542), which then becomes the source of the replies.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// A UDP socket that replies from the address that the client sent to.
pub struct PortSocket {
    inner: UdpSocket,
    /// True if the socket is bound to all addresses, so that replies need an explicit source.
    is_wildcard: bool,
}

/// The clients that a socket on the unspecified IPv6 address accepts, regardless of `net.ipv6.bindv6only`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Families {
    /// Those with IPv4 or IPv6.
    Both,
    /// Only those with IPv6.
    Ipv6,
}

/// Size and addresses of a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub struct Received {
    pub bytes: usize,
    pub client: SocketAddr,
    /// Destination address; `None` if the socket has only one address.
    pub local: Option<IpAddr>,
}

impl PortSocket {
    /// Opens a socket on one address, or on all if the address is unspecified.
    pub fn open(address: SocketAddr, families: Families) -> io::Result<Self> {
        let is_wildcard = address.ip().is_unspecified();
        let family = match address {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::DGRAM, flags, None)?;

        if is_wildcard {
            match address {
                SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
                SocketAddr::V6(_) => {
                    rustix::net::sockopt::set_ipv6_v6only(&socket, families == Families::Ipv6)?;
                    setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
                }
            }
        }

        rustix::net::bind(&socket, &address)?;
        Ok(Self {
            inner: UdpSocket::from_std(socket.into())?,
            is_wildcard,
        })
    }

    /// Wraps a socket that is already bound to one address.
    pub fn from_bound(socket: std::net::UdpSocket) -> io::Result<Self> {
        Ok(Self {
            inner: UdpSocket::from_std(socket)?,
            is_wildcard: false,
        })
    }

    /// Waits for a datagram.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<Received> {
        let descriptor = self.inner.as_raw_fd();
        let mut received = self
            .inner
            .async_io(Interest::READABLE, || receive(descriptor, buffer))
            .await?;

        if !self.is_wildcard {
            received.local = None;
        }
        Ok(received)
    }

    /// Sends a datagram to a client, from `local` if that is given. Never blocks.
    pub fn send(
        &self,
        datagram: &[u8],
        client: SocketAddr,
        local: Option<IpAddr>,
    ) -> io::Result<()> {
        match local {
            None => self.send_message(datagram, client, &[]),
            Some(IpAddr::V4(local)) => {
                let source = libc::in_addr {
                    s_addr: u32::from_ne_bytes(local.octets()),
                };
                let any = libc::in_addr { s_addr: 0 };
                let info = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: source,
                    ipi_addr: any,
                };
                self.send_message(datagram, client, &[ControlMessage::Ipv4PacketInfo(&info)])
            }
            Some(IpAddr::V6(local)) => {
                let source = libc::in6_addr {
                    s6_addr: local.octets(),
                };
                let info = libc::in6_pktinfo {
                    ipi6_addr: source,
                    ipi6_ifindex: 0,
                };
                self.send_message(datagram, client, &[ControlMessage::Ipv6PacketInfo(&info)])
            }
        }
    }

    fn send_message(
        &self,
        datagram: &[u8],
        client: SocketAddr,
        control: &[ControlMessage<'_>],
    ) -> io::Result<()> {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        let descriptor = self.inner.as_raw_fd();
        let payload = [IoSlice::new(datagram)];
        let client = SockaddrStorage::from(client);

        sendmsg(descriptor, &payload, control, flags, Some(&client))?;
        Ok(())
    }
}

fn receive(descriptor: RawFd, buffer: &mut [u8]) -> io::Result<Received> {
    let mut parts = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(libc::in6_pktinfo, libc::in_pktinfo);
    let message = recvmsg::<SockaddrStorage>(
        descriptor,
        &mut parts,
        Some(&mut control),
        MsgFlags::MSG_DONTWAIT,
    )?;

    let mut local = None;
    for control in message.cmsgs()? {
        match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                let octets = info.ipi_spec_dst.s_addr.to_ne_bytes();
                local = Some(IpAddr::V4(Ipv4Addr::from(octets)));
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                local = Some(IpAddr::V6(Ipv6Addr::from(info.ipi6_addr.s6_addr)));
            }
            _ => {} // no other control message is enabled
        }
    }

    let client = message
        .address
        .as_ref()
        .and_then(address_of)
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok(Received {
        bytes: message.bytes,
        client,
        local,
    })
}

fn address_of(address: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(SocketAddr::V4((*v4).into()));
    }
    let v6 = address.as_sockaddr_in6()?;
    Some(SocketAddr::V6((*v6).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends to each of a socket's addresses and checks that the reply comes from that address.
    async fn answers_come_from(socket: PortSocket, asked: &[IpAddr]) {
        let port = socket.inner.local_addr().unwrap().port();
        for &asked in asked {
            let own = if asked.is_ipv4() {
                "127.0.0.1:0"
            } else {
                "[::1]:0"
            };
            let client = UdpSocket::bind(own).await.unwrap();
            // A connected socket receives datagrams from that address only.
            client.connect((asked, port)).await.unwrap();
            client.send(b"who?").await.unwrap();
            let mut buffer = [0; 64];
            let received = socket.receive(&mut buffer).await.unwrap();
            assert_eq!(received.bytes, 4);
            socket.send(b"me", received.client, received.local).unwrap();
            let bytes =
                tokio::time::timeout(std::time::Duration::from_secs(20), client.recv(&mut buffer))
                    .await;
            assert_eq!(
                &buffer[..bytes
                    .expect("an answer from the address that was asked")
                    .unwrap()],
                b"me"
            );
        }
    }

    #[tokio::test]
    async fn answers_come_from_the_address_that_was_asked() {
        let other = IpAddr::from([127, 0, 0, 9]);
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let v4 = PortSocket::open("0.0.0.0:0".parse().unwrap(), Families::Both).unwrap();
        answers_come_from(v4, &[loopback, other]).await;
        let one = PortSocket::open("127.0.0.9:0".parse().unwrap(), Families::Both).unwrap();
        answers_come_from(one, &[other]).await;
    }

    #[tokio::test]
    #[ignore = "needs IPv6 on loopback"]
    async fn an_ipv6_socket_answers_from_addresses_of_both_families() {
        let both = PortSocket::open("[::]:0".parse().unwrap(), Families::Both).unwrap();
        let asked = [
            Ipv6Addr::LOCALHOST.into(),
            [127, 0, 0, 1].into(),
            [127, 0, 0, 9].into(),
        ];
        answers_come_from(both, &asked).await;
    }

    #[tokio::test]
    async fn a_taken_port_is_an_error() {
        let first = PortSocket::open("127.0.0.1:0".parse().unwrap(), Families::Both).unwrap();
        let again = PortSocket::open(first.inner.local_addr().unwrap(), Families::Both);
        assert_eq!(
            again.err().map(|error| error.kind()),
            Some(io::ErrorKind::AddrInUse)
        );
    }
}

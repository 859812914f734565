//! Peer discovery by multicast: announces this node's address on the local link and receives the announcements of
//! others.
//!
//! [`shoal_control::membership::discovery`] decides when to announce and what to do about received announcements. All nodes use one
//! group and one UDP port, whatever port they listen on for other nodes; any number of nodes may run on one machine.
//! The link is that of the address on which the node listens, so containers on a bridge of their own receive nothing.
//! IPv4 only.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use shoal_protocol::peer::discovery::{Announcement, DATAGRAM_BYTES_MAX};
use shoal_protocol::{ClusterId, NodeId};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Multicast group from the local scope of RFC 2365, section 6.1. Routers do not forward it, and the hop limit is 1.
pub const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 23, 77);

/// UDP port of the announcements, the same on all nodes.
pub const PORT: u16 = 2377;

/// Upper bound on queued announcements. Further ones are dropped, as nodes repeat them.
pub const RECEIVED_MAX: usize = 64;

/// Upper bound on datagrams read within [`WINDOW`]. The kernel drops those that overflow the socket's buffer.
const READ_MAX: u32 = 256;

/// The window of the rate limit [`READ_MAX`].
const WINDOW: Duration = Duration::from_millis(250);

/// Delay between attempts to open the sockets, as the link may not be up yet.
const REOPEN_DELAY: Duration = Duration::from_secs(2);

/// Settings of a [`Beacon`].
#[derive(Debug, Clone)]
pub struct BeaconConfig {
    /// Cluster whose members announce themselves to each other.
    pub cluster: ClusterId,
    /// Announcement that this node sends.
    pub announcement: Announcement,
    /// Addresses of this node, whose links are tried in this order. Unsuitable ones, such as IPv6 addresses, are
    /// skipped.
    pub links: Vec<IpAddr>,
    /// UDP port; differs from [`PORT`] only in tests.
    pub port: u16,
}

/// Announces this node on the local link and listens for others. Dropping it stops both.
#[derive(Debug)]
pub struct Beacon {
    announce: Arc<Notify>,
    _stop: DropGuard,
}

impl Beacon {
    /// Starts to listen. Announcements from members of the cluster go to `discovered`, this node's own included.
    pub fn spawn(config: BeaconConfig, discovered: mpsc::Sender<(NodeId, SocketAddr)>) -> Self {
        let announce = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let task = run(config, announce.clone(), discovered);
        tokio::spawn(stop.clone().run_until_cancelled_owned(task));

        Self {
            announce,
            _stop: stop.drop_guard(),
        }
    }

    /// Announces this node once, as soon as the sockets are open.
    pub fn announce(&self) {
        self.announce.notify_one();
    }
}

/// Serves the sockets, and reopens them after a failure.
async fn run(
    config: BeaconConfig,
    announce: Arc<Notify>,
    discovered: mpsc::Sender<(NodeId, SocketAddr)>,
) {
    let datagram = match config.announcement.encode(config.cluster) {
        Ok(datagram) => datagram,
        Err(error) => {
            return tracing::error!(%error, "failed to encode the announcement for other members");
        }
    };

    let mut has_warned = false;
    loop {
        let error = match open(&config) {
            Ok((link, sender, receiver)) => {
                has_warned = false;
                tracing::debug!(%link, group = %GROUP, port = config.port, "listening for members on the local link");
                serve(
                    &config,
                    &datagram,
                    &announce,
                    &discovered,
                    &sender,
                    &receiver,
                )
                .await
            }
            Err(error) => error,
        };

        if !has_warned {
            has_warned = true;
            tracing::warn!(%error, "failed to use multicast on the local link; trying again");
        }
        tokio::time::sleep(REOPEN_DELAY).await;
    }
}

/// Sends and receives announcements until a socket fails.
async fn serve(
    config: &BeaconConfig,
    datagram: &[u8],
    announce: &Notify,
    discovered: &mpsc::Sender<(NodeId, SocketAddr)>,
    sender: &UdpSocket,
    receiver: &UdpSocket,
) -> io::Error {
    // One byte more than the longest announcement, so that longer datagrams are recognized.
    let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
    let mut window = Instant::now();
    let mut read = 0;

    loop {
        let received = async {
            if read >= READ_MAX {
                tokio::time::sleep_until(window + WINDOW).await;
            }
            receiver.recv_from(&mut buffer).await
        };
        tokio::select! {
            () = announce.notified() => {
                if let Err(error) = sender.send_to(datagram, (GROUP, config.port)).await {
                    return error;
                }
            }
            received = received => {
                let (bytes, from) = match received {
                    Ok(received) => received,
                    Err(error) => return error,
                };

                if window.elapsed() >= WINDOW {
                    (window, read) = (Instant::now(), 0);
                }
                read += 1;

                match Announcement::decode(&buffer[..bytes], config.cluster) {
                    // Dropped if the channel is full, as nodes repeat their announcements.
                    Ok(Announcement { node, port }) => {
                        let _ = discovered.try_send((node, SocketAddr::new(from.ip(), port)));
                    }
                    Err(error) => {
                        tracing::trace!(
                            address = %from,
                            %error,
                            "ignored a datagram that is not an announcement of this cluster"
                        );
                    }
                }
            }
        }
    }
}

/// Opens a socket to send and one to receive on the first link that works. The link of the default route comes last.
fn open(config: &BeaconConfig) -> io::Result<(Ipv4Addr, UdpSocket, UdpSocket)> {
    let links = config.links.iter().filter_map(|link| match link {
        IpAddr::V4(link) if !link.is_unspecified() => Some(*link),
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    });

    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for link in links.chain([Ipv4Addr::UNSPECIFIED]) {
        match open_on(link, config.port) {
            Ok((sender, receiver)) => return Ok((link, sender, receiver)),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn open_on(link: Ipv4Addr, port: u16) -> io::Result<(UdpSocket, UdpSocket)> {
    let sender = std::net::UdpSocket::bind((link, 0))?;
    if !link.is_unspecified() {
        sockopt::set_ip_multicast_if(&sender, &link)?;
    }
    sender.set_multicast_ttl_v4(1)?;
    // Other nodes on this machine have to receive the announcements as well.
    sender.set_multicast_loop_v4(true)?;
    sender.set_nonblocking(true)?;

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let receiver = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    // Lets each node on a machine get a copy of what is sent to the group. Datagrams to the machine's own address do
    // not arrive here.
    sockopt::set_socket_reuseaddr(&receiver, true)?;
    rustix::net::bind(&receiver, &SocketAddrV4::new(GROUP, port))?;
    let receiver = std::net::UdpSocket::from(receiver);
    receiver.join_multicast_v4(&GROUP, &link)?;

    Ok((UdpSocket::from_std(sender)?, UdpSocket::from_std(receiver)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);
    const CLUSTER: ClusterId = ClusterId(7);

    /// Returns a port for one test, as other programs on this machine may send announcements.
    fn free_port() -> u16 {
        std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))
            .unwrap()
            .local_addr()
            .unwrap()
            .port()
    }

    fn beacon(
        cluster: ClusterId,
        node: u128,
        udp: u16,
    ) -> (Beacon, mpsc::Receiver<(NodeId, SocketAddr)>) {
        let (discovered, receiver) = mpsc::channel(RECEIVED_MAX);
        let last = u8::try_from(node).unwrap();
        let config = BeaconConfig {
            cluster,
            announcement: Announcement {
                node: NodeId(node),
                port: 3000 + u16::from(last),
            },
            links: vec![
                Ipv4Addr::UNSPECIFIED.into(),
                Ipv4Addr::new(127, 0, 0, last).into(),
            ],
            port: udp,
        };
        (Beacon::spawn(config, discovered), receiver)
    }

    /// Repeats the announcement until `discovered` receives one, as the others may not listen yet.
    async fn announce_until_received(
        speaker: &Beacon,
        discovered: &mut mpsc::Receiver<(NodeId, SocketAddr)>,
    ) -> (NodeId, SocketAddr) {
        let listening = async {
            loop {
                speaker.announce();
                if let Ok(Some(discovered)) =
                    tokio::time::timeout(Duration::from_millis(20), discovered.recv()).await
                {
                    return discovered;
                }
            }
        };
        tokio::time::timeout(DEADLINE, listening).await.unwrap()
    }

    #[tokio::test]
    async fn nodes_on_one_machine_discover_each_other() {
        let udp = free_port();
        let (two, mut hears_two) = beacon(CLUSTER, 2, udp);
        let (_three, mut hears_three) = beacon(CLUSTER, 3, udp);
        let (foreign, mut hears_foreign) = beacon(ClusterId(8), 4, udp);
        let want = (NodeId(2), "127.0.0.2:3002".parse().unwrap());
        assert_eq!(announce_until_received(&two, &mut hears_three).await, want);
        assert_eq!(announce_until_received(&two, &mut hears_two).await, want);
        assert_eq!(
            announce_until_received(&foreign, &mut hears_foreign)
                .await
                .0,
            NodeId(4)
        );
        // Both clusters used the link all the time, but each heard only its own members.
        while let Ok((node, _)) = hears_three.try_recv() {
            assert_eq!(node, NodeId(2));
        }
    }

    #[tokio::test]
    async fn malformed_datagrams_are_ignored() {
        let udp = free_port();
        let (two, mut hears) = beacon(CLUSTER, 2, udp);
        announce_until_received(&two, &mut hears).await;
        let noise = std::net::UdpSocket::bind((Ipv4Addr::new(127, 0, 0, 9), 0)).unwrap();
        sockopt::set_ip_multicast_if(&noise, &Ipv4Addr::new(127, 0, 0, 9)).unwrap();
        for bytes in [
            &[0u8; 0][..],
            &[1],
            &[0xff; 36],
            &[1; 64],
            &[1; 65],
            &[0; 9000],
        ] {
            noise.send_to(bytes, (GROUP, udp)).unwrap();
        }
        for _ in 0..READ_MAX {
            noise.send_to(&[7; 64], (GROUP, udp)).unwrap();
        }
        assert_eq!(
            announce_until_received(&two, &mut hears).await.0,
            NodeId(2),
            "continues afterwards"
        );
    }
}

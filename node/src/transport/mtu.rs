//! Detects path MTU black holes (RFC 2923): paths that drop large packets without an ICMP error.
//!
//! After the handshake of a probe, the other node echoes what it receives. Each message fills one packet. TCP never
//! gets past a packet that is too large, so each series of sizes needs its own connection.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use libp2p::PeerId;
use libp2p::swarm::ConnectionId;
use shoal_control::membership::dialer::HANDSHAKE_TIMEOUT;
use shoal_control::membership::links::MtuOutcome;
use shoal_protocol::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::TransportHandle;
use super::command::Command;
use super::handshake::{self, Outcome};
use super::multiaddr::public_key;
use super::protocols::HELLO;
use super::socket::{PACKET_BYTES_MIN, header_bytes};
use super::stream::PeerStream;
use super::wire::Purpose;

/// The sizes that are tried, in bytes: the usual MTUs of tunnels, PPPoE and Ethernet.
const SIZES: [u16; 9] = [
    PACKET_BYTES_MIN,
    1024,
    1280,
    1360,
    1400,
    1420,
    1450,
    1492,
    1500,
];

/// Size of the largest packet that is tried: a jumbo frame.
const PACKET_BYTES_MAX: u16 = 9000;

/// Overhead of a message in bytes: Noise's length and tag, Yamux's header, and the message's own length.
const FRAMING_BYTES: usize = 2 + 16 + 12 + 2;

/// A packet counts as lost after this time plus this many round trips, which allows for three retransmissions.
const ECHO_TIMEOUT: (Duration, u32) = (Duration::from_secs(2), 8);

impl TransportHandle {
    /// Tests whether large packets are dropped on the way to a directly linked node, or on the way back.
    pub async fn probe_mtu(&self, node: NodeId) -> MtuOutcome {
        self.find_black_hole(node)
            .await
            .unwrap_or(MtuOutcome::Inconclusive)
    }

    /// Limits the IP packets on current and future links to a node to this many bytes, or lifts the limit.
    pub fn limit_packets(&self, node: NodeId, bytes: Option<u16>) {
        match bytes {
            Some(bytes) => self.shared.packet_limits.lock().insert(node, bytes),
            None => self.shared.packet_limits.lock().remove(&node),
        };
        if let Some(link) = self.shared.link(node) {
            self.shared.apply_packet_limit(&link);
        }
    }

    async fn find_black_hole(&self, node: NodeId) -> Option<MtuOutcome> {
        let link = self.shared.link(node)?;
        let address = link.observed_address()?;

        let mtu = self.shared.socket_of(&link)?.mtu;
        let full = mtu.clamp(PACKET_BYTES_MIN.into(), PACKET_BYTES_MAX.into()) as u16;
        if self.count_echoes(node, address, &[full]).await? == 1 {
            return Some(MtuOutcome::Clear);
        }

        let sizes: Vec<u16> = SIZES
            .into_iter()
            .filter(|size| *size < full)
            .chain([full])
            .collect();
        let passed = self.count_echoes(node, address, &sizes).await?;

        // Repeat the last size that passed and the first that did not. An outage or an overload is unlikely to begin at
        // the same size twice.
        let edge = sizes.get(passed.checked_sub(1)?..=passed)?;
        let is_confirmed = self.count_echoes(node, address, edge).await? == 1;
        is_confirmed.then_some(MtuOutcome::BlackHole(edge[0]))
    }

    /// Sends packets of these sizes on a new connection, and returns how many were echoed before the first loss.
    async fn count_echoes(
        &self,
        node: NodeId,
        address: SocketAddr,
        sizes: &[u16],
    ) -> Option<usize> {
        let (peer, connection) = self.connect(address).await.ok()?;
        let counting = self.count_echoes_on(peer, connection, node, address, sizes);
        let counted = timeout(HANDSHAKE_TIMEOUT, counting).await;
        let _ = self.commands.send(Command::Close { connection }).await;
        counted.ok()?
    }

    async fn count_echoes_on(
        &self,
        peer: PeerId,
        connection: ConnectionId,
        node: NodeId,
        address: SocketAddr,
        sizes: &[u16],
    ) -> Option<usize> {
        let key = public_key(&peer).filter(|key| NodeId::from_public_key(key) == node)?;

        let started = Instant::now();
        let (stream, _) = self.open_on(peer, connection, vec![HELLO]).await.ok()?;
        let mut stream = PeerStream::new(stream);
        let Outcome::Admitted(_) =
            handshake::initiate(&self.shared, &key, Purpose::Probe, &mut stream).await
        else {
            return None;
        };
        let limit = ECHO_TIMEOUT.0 + started.elapsed() * ECHO_TIMEOUT.1;

        let overhead = (header_bytes(address) + FRAMING_BYTES) as u16;
        for (passed, size) in sizes.iter().enumerate() {
            let exchange = async {
                write_padding(&mut stream, size - overhead).await?;
                read_padding(&mut stream).await
            };
            match timeout(limit, exchange).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return None,
                Err(_elapsed) => return Some(passed),
            }
        }
        Some(sizes.len())
    }
}

/// Responds to each message of a member's probe with one of the same size.
pub(super) async fn echo(stream: &mut PeerStream) -> io::Result<()> {
    for _ in 0..=SIZES.len() {
        let bytes = read_padding(stream).await?;
        write_padding(stream, bytes).await?;
    }
    Ok(())
}

async fn write_padding(stream: &mut PeerStream, bytes: u16) -> io::Result<()> {
    stream
        .write_all(&[&bytes.to_be_bytes()[..], &vec![0; bytes.into()]].concat())
        .await?;
    stream.flush().await
}

async fn read_padding(stream: &mut PeerStream) -> io::Result<u16> {
    let bytes = stream.read_u16().await?;
    stream.read_exact(&mut vec![0; bytes.into()]).await?;
    Ok(bytes)
}

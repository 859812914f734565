//! Assembles libp2p's `Swarm`: TCP or a relay's circuit, then Noise and Yamux, with their limits.

#![expect(
    unreachable_code,
    reason = "derive(NetworkBehaviour) forwards the events of behaviours that have none"
)]

use std::io;
use std::time::Duration;

use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::upgrade::Version;
use libp2p::core::{ConnectedPoint, Transport};
use libp2p::swarm::{self, NetworkBehaviour, StreamProtocol, Swarm};
use libp2p::tcp::tokio::TcpStream;
use libp2p::{connection_limits, noise, tcp, yamux};
use shoal_control::membership::dialer::{DIAL_TIMEOUT, HANDSHAKE_TIMEOUT};
use shoal_identity::NodeKey;
use shoal_protocol::Level;
use tokio::io::Interest;
use tokio::time::timeout;

use super::TransportError;
use super::batching::WithBatching;
use super::behaviour::Streams;
use super::circuits::Circuits;
use super::handshake_limits::HandshakeLimits;
use super::protocols::{
    CONTROL, FRAMED, HELLO, JOIN, LEASES, PEER, RELAY_HOP, RELAY_STOP, RENEW, SECRET, TRUNK, names,
};
use super::socket::Sockets;

/// Timeout for the first bytes on an inbound connection.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of a connection's streams whose protocol is being negotiated. More are reset.
const NEGOTIATING_MAX: usize = 64;

/// Maximum number of concurrent dials. More fail and are tried again later.
const DIALS_MAX: u32 = 128;

/// Maximum number of connections with one peer: the link, its bypass, draining links, and the dials and probes of
/// both sides.
const PER_PEER_MAX: u32 = 12;

/// Maximum number of connections. More are refused.
const CONNECTIONS_MAX: u32 = 4096;

/// Number of streams on one connection at which Yamux closes it; see [`super::link::STREAMS`].
///
/// Yamux has 1 GiB for the receive windows of a connection, reserves 256 KiB for each allowed stream, and lets windows
/// grow by the remainder. libp2p exposes only this number, so it is derived from that remainder.
const YAMUX_STREAMS_MAX: usize = ((1 << 30) - WINDOW_GROWTH_BYTES_MAX) / (256 << 10);

/// Upper bound on the total growth of one connection's receive windows, in bytes. At least half of a window is in
/// flight, so this is enough for 500 Mbit/s at a round-trip time of 120 ms.
const WINDOW_GROWTH_BYTES_MAX: usize = 16 << 20;

#[derive(NetworkBehaviour)]
#[behaviour(prelude = "libp2p::swarm::derive_prelude")]
pub(super) struct Behaviour {
    limits: connection_limits::Behaviour,
    pub(super) handshakes: HandshakeLimits,
    pub(super) streams: Streams,
}

/// Creates libp2p's `Swarm`, which does not listen yet.
pub(super) fn build_swarm(
    key: &NodeKey,
    sockets: Sockets,
    circuits: Circuits,
) -> Result<Swarm<Behaviour>, TransportError> {
    let pair = key.libp2p();
    let noise =
        noise::Config::new(&pair).map_err(|error| TransportError::Noise(error.to_string()))?;
    let mut yamux = yamux::Config::default();
    yamux.set_max_num_streams(YAMUX_STREAMS_MAX);

    let tcp = tcp::tokio::Transport::new(tcp::Config::new().nodelay(true));
    let transport = TransportTimeout::with_outgoing_timeout(tcp, DIAL_TIMEOUT)
        .and_then(wait_for_first_bytes)
        .and_then(move |stream, _| std::future::ready(sockets.register(stream)))
        .or_transport(circuits)
        .upgrade(Version::V1Lazy)
        .authenticate(noise)
        .multiplex(WithBatching(yamux))
        .timeout(HANDSHAKE_TIMEOUT)
        .boxed();

    let limits = connection_limits::ConnectionLimits::default()
        .with_max_pending_outgoing(Some(DIALS_MAX))
        .with_max_established_per_peer(Some(PER_PEER_MAX))
        .with_max_established(Some(CONNECTIONS_MAX));
    let behaviour = Behaviour {
        limits: connection_limits::Behaviour::new(limits),
        handshakes: HandshakeLimits::default(),
        streams: Streams::new(accepted_protocols(Level::OLDEST)),
    };

    // The opener of each protocol writes first, so the protocol's name can be sent together with its first bytes.
    let config = swarm::Config::with_tokio_executor()
        .with_substream_upgrade_protocol_override(Version::V1Lazy)
        .with_max_negotiating_inbound_streams(NEGOTIATING_MAX);
    Ok(Swarm::new(
        transport,
        behaviour,
        pair.public().to_peer_id(),
        config,
    ))
}

/// Returns the protocols of the streams that peers may open, if a link needs the `lowest` level.
pub(super) fn accepted_protocols(lowest: Level) -> Vec<StreamProtocol> {
    let mut protocols = vec![
        HELLO, LEASES, TRUNK, RENEW, SECRET, RELAY_HOP, RELAY_STOP, PEER,
    ];
    protocols.extend(FRAMED);
    protocols.extend(names(&JOIN, lowest));
    protocols.extend(names(&CONTROL, lowest));
    protocols
}

/// Waits for the first bytes on an inbound connection, and rejects it if the peer has already closed it. An overloaded
/// node has a backlog of such connections, and their handshakes would starve the live ones.
async fn wait_for_first_bytes(stream: TcpStream, end: ConnectedPoint) -> io::Result<TcpStream> {
    if !end.is_listener() {
        return Ok(stream);
    }

    let ready = timeout(FIRST_BYTES_TIMEOUT, stream.0.ready(Interest::READABLE)).await??;
    if ready.is_read_closed() {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    Ok(stream)
}

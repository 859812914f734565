//! Conversions of addresses and keys from and to libp2p's types.

use std::net::{IpAddr, SocketAddr};

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use shoal_protocol::NodeId;

/// Returns the Ed25519 key in a peer ID; `None` for other kinds of keys.
pub(super) fn public_key(peer: &PeerId) -> Option<[u8; 32]> {
    let hash: &libp2p::multihash::Multihash<64> = peer.as_ref();
    let key = libp2p::identity::PublicKey::try_decode_protobuf(hash.digest()).ok()?;
    Some(key.try_into_ed25519().ok()?.to_bytes())
}

/// Converts a socket address to a `Multiaddr`.
pub(super) fn multiaddr(address: SocketAddr) -> Multiaddr {
    Multiaddr::empty()
        .with(address.ip().into())
        .with(Protocol::Tcp(address.port()))
}

/// Returns the `Multiaddr` of a circuit through the relay at an address.
pub(super) fn circuit_address(address: SocketAddr, relay: PeerId) -> Multiaddr {
    multiaddr(address)
        .with(Protocol::P2p(relay))
        .with(Protocol::P2pCircuit)
}

/// Returns the relay in the `Multiaddr` of a circuit; `None` for others.
pub(super) fn relay_of(address: &Multiaddr) -> Option<NodeId> {
    let mut parts = address.iter().skip(2);
    let (Protocol::P2p(relay), Protocol::P2pCircuit) = (parts.next()?, parts.next()?) else {
        return None;
    };
    Some(NodeId::from_public_key(&public_key(&relay)?))
}

/// Returns the TCP address with which a `Multiaddr` begins; `None` for others.
pub(super) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    let mut parts = address.iter();
    let ip: IpAddr = match parts.next()? {
        Protocol::Ip4(ip) => ip.into(),
        Protocol::Ip6(ip) => ip.into(),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

//! The libp2p protocol IDs of the streams, and the levels that the versioned ones stand for.

use libp2p::swarm::StreamProtocol;
use shoal_protocol::Level;

pub(super) const HELLO: StreamProtocol = StreamProtocol::new("/shoal/hello/1");
/// The protocols by which nodes join, in the order in which they are proposed. The messages are the same; the protocol
/// only identifies the level that both nodes support.
pub(super) const JOIN: [(StreamProtocol, Level); 8] = [
    (StreamProtocol::new("/shoal/join/9"), Level(9)),
    (StreamProtocol::new("/shoal/join/8"), Level(8)),
    (StreamProtocol::new("/shoal/join/7"), Level(7)),
    (StreamProtocol::new("/shoal/join/6"), Level(6)),
    (StreamProtocol::new("/shoal/join/5"), Level(5)),
    (StreamProtocol::new("/shoal/join/4"), Level(4)),
    (StreamProtocol::new("/shoal/join/3"), Level(3)),
    (StreamProtocol::new("/shoal/join/1"), Level::FIRST),
];
/// Asks a seed whether it is in a cluster, with a proof of the cluster secret.
pub(super) const PEER: StreamProtocol = StreamProtocol::new("/shoal/peer/1");
/// The protocols of the control stream in order of preference, each with its level. The last is no longer supported:
/// negotiating it reveals a peer that is too old or has no protocol in common.
pub(super) const CONTROL: [(StreamProtocol, Level); 9] = [
    (StreamProtocol::new("/shoal/control/9"), Level(9)),
    (StreamProtocol::new("/shoal/control/8"), Level(8)),
    (StreamProtocol::new("/shoal/control/7"), Level(7)),
    (StreamProtocol::new("/shoal/control/6"), Level(6)),
    (StreamProtocol::new("/shoal/control/5"), Level(5)),
    (StreamProtocol::new("/shoal/control/4"), Level(4)),
    (StreamProtocol::new("/shoal/control/3"), Level(3)),
    (StreamProtocol::new("/shoal/control/2"), Level::FIRST),
    (StreamProtocol::new("/shoal/control/1"), Level(1)),
];
pub(super) const TUNNEL: StreamProtocol = StreamProtocol::new("/shoal/tunnel/1");
/// Many tunnels of an ingress node, from [`Level::INGRESS_NODES`] on. It has its own framing.
pub(super) const TRUNK: StreamProtocol = StreamProtocol::new("/shoal/trunk/1");
/// A tunnel for datagrams. Nodes of versions without it refuse the protocol when it is negotiated.
pub(super) const DATAGRAMS: StreamProtocol = StreamProtocol::new("/shoal/datagrams/1");
/// Packets of the overlay networks, sent by the opener only.
pub(super) const PACKETS: StreamProtocol = StreamProtocol::new("/shoal/packets/1");
pub(super) const API: StreamProtocol = StreamProtocol::new("/shoal/api/1");
pub(super) const RENEW: StreamProtocol = StreamProtocol::new("/shoal/renew/1");
pub(super) const SECRET: StreamProtocol = StreamProtocol::new("/shoal/secret/2");
/// The only stream of a [second connection](super::bypass) between two managers.
pub(super) const LEASES: StreamProtocol = StreamProtocol::new("/shoal/leases/1");
/// Asks a relay for a circuit to a third node.
pub(super) const RELAY_HOP: StreamProtocol = StreamProtocol::new("/shoal/relay/hop/1");
/// The other half of a circuit, from the relay to that node.
pub(super) const RELAY_STOP: StreamProtocol = StreamProtocol::new("/shoal/relay/stop/1");

/// The protocols of long-lived streams, each with its [framed](super::framing) version.
pub(super) const FRAMED: [(StreamProtocol, StreamProtocol); 4] = [
    (TUNNEL, StreamProtocol::new("/shoal/tunnel/2")),
    (DATAGRAMS, StreamProtocol::new("/shoal/datagrams/2")),
    (PACKETS, StreamProtocol::new("/shoal/packets/2")),
    (API, StreamProtocol::new("/shoal/api/2")),
];

/// Returns the framed version of a protocol, if there is one at this level.
pub(super) fn framed(plain: &StreamProtocol, level: Level) -> Option<StreamProtocol> {
    if level < Level::FRAMED_STREAMS {
        return None;
    }
    FRAMED
        .into_iter()
        .find(|(name, _)| name == plain)
        .map(|(_, framed)| framed)
}

/// Returns the unframed version of a framed protocol; `None` for any other protocol.
pub(super) fn plain(framed: &StreamProtocol) -> Option<StreamProtocol> {
    FRAMED
        .into_iter()
        .find(|(_, name)| name == framed)
        .map(|(plain, _)| plain)
}

/// Returns the level that two nodes have in common if they agreed on this protocol; `None` if it is none of these.
pub(super) fn level_of(
    protocol: &StreamProtocol,
    known: &[(StreamProtocol, Level)],
) -> Option<Level> {
    known
        .iter()
        .find(|(name, _)| name == protocol)
        .map(|(_, level)| *level)
}

/// Returns the names of protocols, to propose or accept them.
pub(super) fn names(known: &[(StreamProtocol, Level)]) -> impl Iterator<Item = StreamProtocol> {
    known.iter().map(|(name, _)| name.clone())
}

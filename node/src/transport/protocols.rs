//! The libp2p protocol IDs of the streams, and the levels that the versioned ones stand for.

use libp2p::swarm::StreamProtocol;
use shoal_protocol::Level;

/// Stands for all levels that this version does not support.
pub(super) const INCOMPATIBLE: Level = Level(1);

pub(super) const HELLO: StreamProtocol = StreamProtocol::new("/shoal/hello/1");
/// The protocols by which nodes join, in the order in which they are proposed. The messages are the same; the protocol
/// only identifies the level that both nodes support. Every version proposes the last one, and is then told to upgrade.
pub(super) const JOIN: [(StreamProtocol, Level); 3] = [
    (StreamProtocol::new("/shoal/join/9"), Level(9)),
    (StreamProtocol::new("/shoal/join/8"), Level(8)),
    (StreamProtocol::new("/shoal/join/1"), INCOMPATIBLE),
];
/// Asks a seed whether it is in a cluster, with a proof of the cluster secret.
pub(super) const PEER: StreamProtocol = StreamProtocol::new("/shoal/peer/1");
/// The protocols of the control stream in order of preference, each with its level. The last is no longer supported:
/// negotiating it reveals a peer that is too old or has no protocol in common.
pub(super) const CONTROL: [(StreamProtocol, Level); 3] = [
    (StreamProtocol::new("/shoal/control/9"), Level(9)),
    (StreamProtocol::new("/shoal/control/8"), Level(8)),
    (StreamProtocol::new("/shoal/control/1"), INCOMPATIBLE),
];
pub(super) const TUNNEL: StreamProtocol = StreamProtocol::new("/shoal/tunnel/2");
/// Many tunnels of an ingress node. It has its own framing.
pub(super) const TRUNK: StreamProtocol = StreamProtocol::new("/shoal/trunk/1");
/// A tunnel for datagrams.
pub(super) const DATAGRAMS: StreamProtocol = StreamProtocol::new("/shoal/datagrams/2");
/// Packets of the overlay networks, sent by the opener only.
pub(super) const PACKETS: StreamProtocol = StreamProtocol::new("/shoal/packets/2");
pub(super) const API: StreamProtocol = StreamProtocol::new("/shoal/api/2");
pub(super) const RENEW: StreamProtocol = StreamProtocol::new("/shoal/renew/1");
pub(super) const SECRET: StreamProtocol = StreamProtocol::new("/shoal/secret/2");
/// The only stream of a [second connection](super::bypass) between two managers.
pub(super) const LEASES: StreamProtocol = StreamProtocol::new("/shoal/leases/1");
/// Asks a relay for a circuit to a third node.
pub(super) const RELAY_HOP: StreamProtocol = StreamProtocol::new("/shoal/relay/hop/1");
/// The other half of a circuit, from the relay to that node.
pub(super) const RELAY_STOP: StreamProtocol = StreamProtocol::new("/shoal/relay/stop/1");

/// The protocols of long-lived streams, which are [framed](super::framing).
pub(super) const FRAMED: [StreamProtocol; 4] = [TUNNEL, DATAGRAMS, PACKETS, API];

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

/// Returns the names of the protocols to propose or accept, if peers have to support the `lowest` level. Any other peer
/// negotiates that of [`INCOMPATIBLE`], so both nodes know why they have no link.
pub(super) fn names(
    known: &[(StreamProtocol, Level)],
    lowest: Level,
) -> impl Iterator<Item = StreamProtocol> {
    known
        .iter()
        .filter(move |(_, level)| *level >= lowest || *level == INCOMPATIBLE)
        .map(|(name, _)| name.clone())
}

//! Counts the packets that containers exchange with those of other nodes.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DirectionLabels {
    direction: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

/// The counters of a node's overlay networks. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct OverlayMetrics {
    pub(super) sent: Traffic,
    pub(super) received: Traffic,
    /// Packets for a node that has too many waiting packets already.
    pub(super) congested: Counter,
    /// Packets for a node that cannot be reached.
    pub(super) unreachable: Counter,
    /// Packets whose source address does not belong to the node that sent them.
    pub(super) forged: Counter,
}

/// Packets in one direction.
#[derive(Debug, Clone, Default)]
pub(super) struct Traffic {
    packets: Counter,
    bytes: Counter,
}

impl Traffic {
    /// Counts one packet. The kernel may hand over several segments of a TCP connection as one packet.
    pub(super) fn count(&self, bytes: usize) {
        self.packets.inc();
        self.bytes.inc_by(bytes as u64);
    }
}

impl OverlayMetrics {
    /// Creates the counters and registers them.
    pub fn register(registry: &mut Registry) -> Self {
        let packets = Family::<DirectionLabels, Counter>::default();
        let bytes = Family::<DirectionLabels, Counter>::default();
        let dropped = Family::<ReasonLabels, Counter>::default();
        let traffic = |direction| {
            let labels = DirectionLabels { direction };
            Traffic { packets: packets.get_or_create_owned(&labels), bytes: bytes.get_or_create_owned(&labels) }
        };
        let lost = |reason| dropped.get_or_create_owned(&ReasonLabels { reason });
        let metrics = Self {
            sent: traffic("sent"),
            received: traffic("received"),
            congested: lost("congested"),
            unreachable: lost("unreachable"),
            forged: lost("forged"),
        };
        let help = "Packets that containers on this node exchanged with containers on other nodes";
        registry.register("shoal_overlay_packets", help, packets);
        registry.register("shoal_overlay_bytes", "Bytes of these packets", bytes);
        let help = "Packets between containers on different nodes that this node dropped, by reason";
        registry.register("shoal_overlay_dropped_packets", help, dropped);
        metrics
    }
}

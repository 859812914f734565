//! Counts the packets that containers exchange with those of other nodes.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use shoal_control::network::overlay::paths::PathConfig;
use shoal_protocol::network::overlay_path::PathKind;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DirectionLabels {
    direction: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PathLabels {
    kind: &'static str,
    state: &'static str,
}

/// The counters of a node's overlay networks. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct OverlayMetrics {
    pub(super) sent: Traffic,
    pub(super) received: Traffic,
    /// Packets for a node whose queue is full.
    pub(super) congested: Counter,
    /// Packets for a node that cannot be reached.
    pub(super) unreachable: Counter,
    /// Packets whose source address does not belong to the node that sent them.
    pub(super) forged: Counter,
    paths: Family<PathLabels, Gauge>,
}

/// Packets in one direction.
#[derive(Debug, Clone, Default)]
pub(super) struct Traffic {
    packets: Counter,
    bytes: Counter,
}

impl Traffic {
    fn new(
        packets: &Family<DirectionLabels, Counter>,
        bytes: &Family<DirectionLabels, Counter>,
        direction: &'static str,
    ) -> Self {
        let labels = DirectionLabels { direction };
        Self {
            packets: packets.get_or_create_owned(&labels),
            bytes: bytes.get_or_create_owned(&labels),
        }
    }

    /// Counts one packet. The kernel may pass several segments of a TCP connection as one packet.
    pub(super) fn count(&self, bytes: usize) {
        self.add(1, bytes as u64);
    }

    pub(super) fn add(&self, packets: u64, bytes: u64) {
        self.packets.inc_by(packets);
        self.bytes.inc_by(bytes);
    }
}

impl OverlayMetrics {
    /// Creates the counters and registers them.
    pub fn register(registry: &mut Registry) -> Self {
        let packets = Family::<DirectionLabels, Counter>::default();
        let bytes = Family::<DirectionLabels, Counter>::default();
        let dropped = Family::<ReasonLabels, Counter>::default();
        let metrics = Self {
            sent: Traffic::new(&packets, &bytes, "sent"),
            received: Traffic::new(&packets, &bytes, "received"),
            congested: drop_counter(&dropped, "congested"),
            unreachable: drop_counter(&dropped, "unreachable"),
            forged: drop_counter(&dropped, "forged"),
            paths: Family::default(),
        };

        let help = "Packets that containers on this node exchanged with containers on other nodes";
        registry.register("shoal_overlay_packets", help, packets);
        registry.register("shoal_overlay_bytes", "Bytes of these packets", bytes);

        let help =
            "Packets between containers on different nodes that this node dropped, by reason";
        registry.register("shoal_overlay_dropped_packets", help, dropped);

        let help = "Paths to other nodes on which the kernel carries packets, by kind and state";
        registry.register("shoal_overlay_paths", help, metrics.paths.clone());

        metrics.set_paths(&[]);
        metrics
    }

    pub(super) fn set_paths(&self, paths: &[PathConfig]) {
        for kind in PathKind::ALL {
            for (state, is_up) in [("up", true), ("down", false)] {
                let count = paths
                    .iter()
                    .filter(|path| path.kind == kind && path.is_up == is_up)
                    .count();
                let labels = PathLabels {
                    kind: kind.label(),
                    state,
                };
                self.paths.get_or_create(&labels).set(count as i64);
            }
        }
    }
}

fn drop_counter(dropped: &Family<ReasonLabels, Counter>, reason: &'static str) -> Counter {
    dropped.get_or_create_owned(&ReasonLabels { reason })
}

//! Metrics of this node's links to other nodes.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use shoal_control::membership::links::REPORT_LINKS_MAX;
use shoal_protocol::docker_api::{LinkPath, PeerLink};

/// The links at the last update. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::runtime) struct LinkMetrics(Arc<Mutex<Vec<PeerLink>>>);

impl LinkMetrics {
    pub(in crate::runtime) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register_collector(Box::new(metrics.clone()));
        metrics
    }

    /// Replaces the links. Only the first [`REPORT_LINKS_MAX`] get their own series.
    pub(in crate::runtime) fn set(&self, links: Vec<PeerLink>) {
        *self.0.lock() = links;
    }
}

impl Collector for LinkMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let links = self.0.lock();

        let help = "Nodes to which this node has or should have a link, by path";
        let mut family =
            encoder.encode_descriptor("shoal_link_paths", help, None, MetricType::Gauge)?;
        for path in [LinkPath::Direct, LinkPath::Relayed, LinkPath::None] {
            let count = links.iter().filter(|link| link.path == path).count() as i64;
            ConstGauge::new(count).encode(family.encode_family(&[("path", path.name())])?)?;
        }

        encode_per_link(
            &mut encoder,
            &links,
            "shoal_link_round_trip_seconds",
            "Round-trip time to a node",
            |link| Some(link.round_trip_ms? / 1000.0),
        )?;

        encode_per_link(
            &mut encoder,
            &links,
            "shoal_link_loss_ratio",
            "Share of the recent TCP segments to a node that were lost",
            |link| link.loss,
        )?;

        encode_per_link(
            &mut encoder,
            &links,
            "shoal_link_packet_limit_bytes",
            "Largest packet that reaches a node, if larger ones are dropped",
            |link| link.packet_bytes_max.map(f64::from),
        )
    }
}

/// Encodes a gauge with one series for each link that has a value.
fn encode_per_link(
    encoder: &mut DescriptorEncoder<'_>,
    links: &[PeerLink],
    name: &str,
    help: &str,
    value: fn(&PeerLink) -> Option<f64>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for link in links.iter().take(REPORT_LINKS_MAX) {
        let Some(value) = value(link) else { continue };
        ConstGauge::new(value).encode(family.encode_family(&[("peer", link.id.to_string())])?)?;
    }
    Ok(())
}

//! Metrics of the cluster's standby copies, as this node knows them.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_protocol::docker_api::StandbyStatus;

/// The copies at the last scrape. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct StandbyMetrics(pub(super) Arc<Mutex<Vec<StandbyStatus>>>);

impl Collector for StandbyMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let copies = self.0.lock();
        encode_gauge(
            &mut encoder,
            &copies,
            "shoal_standby_age_seconds",
            "Age of a volume's standby copy; infinite if it has none yet",
            |copy| {
                copy.age_seconds
                    .map_or(f64::INFINITY, |seconds| seconds as f64)
            },
        )?;
        encode_gauge(
            &mut encoder,
            &copies,
            "shoal_standby_pause_seconds",
            "Time for which writers were frozen for the last copy",
            |copy| copy.pause_ms as f64 / 1000.0,
        )?;
        encode_gauge(
            &mut encoder,
            &copies,
            "shoal_standby_sent_bytes",
            "Bytes that were sent for the last copy",
            |copy| copy.sent_bytes as f64,
        )
    }
}

/// Encodes a gauge with one series for each copy.
fn encode_gauge(
    encoder: &mut DescriptorEncoder<'_>,
    copies: &[StandbyStatus],
    name: &str,
    help: &str,
    value: fn(&StandbyStatus) -> f64,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for copy in copies {
        let labels = [("volume", copy.volume.clone())];
        ConstGauge::new(value(copy)).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

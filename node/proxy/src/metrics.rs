//! The proxy's metrics. Labels come from the table and never from a request, so clients cannot add series.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// Upper bounds of the latency histogram, in seconds.
const LATENCY_BOUNDS: [f64; 13] = [
    0.001,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
    30.0,
    f64::INFINITY,
];

/// Upper bound on a label, which is repeated in each series of its route.
const LABEL_BYTES_MAX: usize = 1024;

/// The route and the service.
type Labels = [String; 2];

/// The counters of a proxy.
#[derive(Debug, Default)]
pub struct Metrics {
    routes: Mutex<BTreeMap<Labels, Weak<RouteMetrics>>>,
    /// Counts the requests that match no route.
    pub(crate) unrouted: RouteMetrics,
    pub(crate) connections: Gauge,
    pub(crate) connections_dropped: Counter,
    pub(crate) handshakes: Counter,
    pub(crate) handshakes_failed: Counter,
    pub(crate) retries: Counter,
    pub(crate) accept_errors: Counter,
}

/// The counters of one route. They are exported from its first request until they are dropped.
#[derive(Debug, Default)]
pub(crate) struct RouteMetrics(Mutex<Counts>);

/// The values of [`Metrics`] at one time.
#[derive(Debug, Serialize, Deserialize)]
pub struct MetricsSnapshot {
    routes: Vec<(Labels, Counts)>,
    connections: i64,
    connections_dropped: u64,
    handshakes: u64,
    handshakes_failed: u64,
    retries: u64,
    accept_errors: u64,
}

/// Exports the last snapshot, which may come from another process.
#[derive(Debug)]
pub struct MetricsCollector(Mutex<MetricsSnapshot>);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Counts {
    statuses: BTreeMap<u16, u64>,
    errors: BTreeMap<Cow<'static, str>, u64>,
    latencies: [u64; LATENCY_BOUNDS.len()],
    latency_sum: Duration,
}

impl Metrics {
    /// Returns the counters of a route. Callers get the same counters as long as any reference to them exists.
    pub(crate) fn route(&self, route: &str, service: &str) -> Arc<RouteMetrics> {
        let mut routes = self.routes.lock();
        let entry = routes.entry(labels(route, service)).or_default();
        let metrics = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&metrics);
        metrics
    }

    /// Forgets the routes whose counters were dropped.
    pub(crate) fn prune(&self) {
        self.routes
            .lock()
            .retain(|_, metrics| metrics.strong_count() > 0);
    }

    /// Returns the current values.
    pub fn snapshot(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            routes: self.used_routes(),
            connections: self.connections.get(),
            connections_dropped: self.connections_dropped.get(),
            handshakes: self.handshakes.get(),
            handshakes_failed: self.handshakes_failed.get(),
            retries: self.retries.get(),
            accept_errors: self.accept_errors.get(),
        }
    }

    fn used_routes(&self) -> Vec<(Labels, Counts)> {
        let routes = self.routes.lock();
        let all = routes.iter().filter_map(|(labels, route)| {
            Some((labels.clone(), route.upgrade()?.0.lock().clone()))
        });

        // These series exist from the start, so that every family has one.
        let mut unrouted = self.unrouted.0.lock().clone();
        unrouted
            .statuses
            .entry(Error::NoRoute.status().as_u16())
            .or_default();
        unrouted
            .errors
            .entry(Error::NoRoute.kind().into())
            .or_default();

        all.filter(|(_, counts)| !counts.statuses.is_empty())
            .chain([(labels("", ""), unrouted)])
            .collect()
    }
}

impl RouteMetrics {
    pub(crate) fn record(&self, status: u16, error: Option<Error>, latency: Duration) {
        let seconds = latency.as_secs_f64();

        let mut counts = self.0.lock();
        *counts.statuses.entry(status).or_default() += 1;
        if let Some(error) = error {
            *counts.errors.entry(error.kind().into()).or_default() += 1;
        }
        counts.latencies[LATENCY_BOUNDS.partition_point(|bound| *bound < seconds)] += 1;
        counts.latency_sum += latency;
    }
}

impl MetricsCollector {
    /// Replaces the snapshot. The encoder does not escape labels, so routes are left out whose labels could forge a series.
    pub fn replace(&self, mut snapshot: MetricsSnapshot) {
        snapshot.routes.retain(|(labels, counts)| {
            let mut texts = labels
                .iter()
                .map(String::as_str)
                .chain(counts.errors.keys().map(AsRef::as_ref));
            let total = counts.latencies.into_iter().try_fold(0, u64::checked_add);
            total.is_some()
                && texts
                    .all(|text| text.len() <= LABEL_BYTES_MAX && !text.contains(['"', '\\', '\n']))
        });
        *self.0.lock() = snapshot;
    }
}

impl Default for MetricsCollector {
    fn default() -> Self {
        Self(Mutex::new(Metrics::default().snapshot()))
    }
}

impl Collector for MetricsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let snapshot = self.0.lock();
        let routes = &snapshot.routes;

        let requests = (
            "shoal_http_requests",
            "HTTP requests, by route and status code",
            "code",
        );
        encode_counters(&mut encoder, requests, routes, |counts| &counts.statuses)?;

        let errors = (
            "shoal_http_errors",
            "Error responses generated by the proxy itself, by route and cause",
            "error",
        );
        encode_counters(&mut encoder, errors, routes, |counts| &counts.errors)?;

        encode_latencies(&mut encoder, routes)?;
        snapshot.encode_totals(&mut encoder)
    }
}

impl MetricsSnapshot {
    /// Encodes the metrics that have no route label.
    fn encode_totals(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let totals: [(_, _, &dyn EncodeMetric); 6] = [
            (
                "shoal_http_accept_errors",
                "Attempts to accept a client connection that failed",
                &ConstCounter::new(self.accept_errors),
            ),
            (
                "shoal_http_connections",
                "Open client connections of the proxy",
                &ConstGauge::new(self.connections),
            ),
            (
                "shoal_http_connections_dropped",
                "Client connections closed at a limit",
                &ConstCounter::new(self.connections_dropped),
            ),
            (
                "shoal_http_tls_handshakes",
                "TLS handshakes that succeeded",
                &ConstCounter::new(self.handshakes),
            ),
            (
                "shoal_http_tls_handshakes_failed",
                "TLS handshakes that failed",
                &ConstCounter::new(self.handshakes_failed),
            ),
            (
                "shoal_http_retries",
                "Requests sent again after a connection to a task failed",
                &ConstCounter::new(self.retries),
            ),
        ];

        for (name, help, metric) in totals {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)?;
        }
        Ok(())
    }
}

fn labels(route: &str, service: &str) -> Labels {
    [route.to_owned(), service.to_owned()]
}

fn encode_counters<K: ToString>(
    encoder: &mut DescriptorEncoder,
    (name, help, label): (&str, &str, &'static str),
    routes: &[(Labels, Counts)],
    counters: impl Fn(&Counts) -> &BTreeMap<K, u64>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for ([route, service], counts) in routes {
        for (key, count) in counters(counts) {
            let labels = [
                ("route", route.clone()),
                ("service", service.clone()),
                (label, key.to_string()),
            ];
            ConstCounter::new(*count).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

fn encode_latencies(encoder: &mut DescriptorEncoder, routes: &[(Labels, Counts)]) -> fmt::Result {
    let help = "Time from the head of a request to the head of its response, by route";
    let mut family = encoder.encode_descriptor(
        "shoal_http_response_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;

    for ([route, service], counts) in routes {
        let buckets: Vec<_> = LATENCY_BOUNDS.into_iter().zip(counts.latencies).collect();
        let sum = counts.latency_sum.as_secs_f64();
        let count = counts.latencies.iter().sum();
        family
            .encode_family(&[("route", route.as_str()), ("service", service)])?
            .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
    }
    Ok(())
}

//! Metrics of the ingress, and their OpenMetrics encoding: for each published port, for the tasks behind it, and for
//! all ports together.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_control::network::routes::Backend;
use shoal_protocol::TaskId;
use shoal_protocol::spec::PublishedPort;

mod backends;

pub use backends::{BACKENDS_MAX, BackendCounts};

pub(super) use backends::OpenConnection;

use backends::Backends;

/// Maximum number of ports with counters of their own. Further ports are counted together as port `other`.
pub const PORTS_MAX: usize = 256;

/// A number that several threads can change.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to the number.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// Subtracts from the number. Only for gauges, and never more than was added.
    pub fn sub(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counters of client connections. For UDP they count flows.
#[derive(Debug, Default)]
pub struct Connections {
    /// Accepted connections, or started flows.
    pub accepted: Counter,
    /// Connections that are open now (a gauge).
    pub open: Counter,
    /// Connections that reached a task on this node.
    pub connected_local: Counter,
    /// Connections that reached a task on another node.
    pub connected_remote: Counter,
    /// Connections that were reset because no backend accepted them in time. For UDP, datagrams without a backend.
    pub given_up: Counter,
    /// Attempts to reach a backend that failed or were too slow.
    pub attempts_failed: Counter,
    /// Times that a backend was ejected, so that it is not tried for a while.
    pub ejections: Counter,
    /// Times that accepting was paused because the port reached its service's connection limit.
    pub paused: Counter,
    /// Bytes from clients to tasks.
    pub bytes_in: Counter,
    /// Bytes from tasks to clients.
    pub bytes_out: Counter,
}

/// The counters of one port together with those of all ports.
#[derive(Debug, Clone)]
pub(super) struct PortMetrics {
    metrics: Arc<IngressMetrics>,
    published: PublishedPort,
    port: Arc<Connections>,
    all: Arc<Connections>,
}

impl PortMetrics {
    /// Adds to one of the counters.
    pub(super) fn add(&self, which: fn(&Connections) -> &Counter, amount: u64) {
        which(&self.port).add(amount);
        which(&self.all).add(amount);
    }

    /// Returns the counters of the tasks that are currently behind the port. Those of other tasks are removed after
    /// their last connection.
    pub(super) fn backends(
        &self,
        route: &BTreeMap<TaskId, Backend>,
    ) -> BTreeMap<TaskId, Arc<BackendCounts>> {
        self.metrics.lock().set_backends(self.published, route)
    }

    /// Subtracts from one of the gauges.
    pub(super) fn sub(&self, which: fn(&Connections) -> &Counter, amount: u64) {
        which(&self.port).sub(amount);
        which(&self.all).sub(amount);
    }
}

/// The metrics of a node's ingress since the daemon started.
#[derive(Debug, Default)]
pub struct IngressMetrics {
    /// The metrics of HTTP routes, which are a separate collector.
    pub http: Arc<shoal_proxy::MetricsCollector>,
    /// Counters of all ports together, including closed ones.
    pub all: Arc<Connections>,
    /// Connections that had to wait because the node was at its connection limit.
    pub paused: Counter,
    /// Connections that were evicted at the connection limit.
    pub connections_evicted: Counter,
    /// Failures to accept a connection, for lack of file descriptors or memory.
    pub accept_errors: Counter,
    /// Tunnels from other nodes that were accepted.
    pub tunnels_served: Counter,
    /// Tunnels from other nodes that did not reach a task.
    pub tunnels_refused: Counter,
    /// Datagrams that were dropped because a buffer or queue on the way to the task was full.
    pub datagrams_dropped: Counter,
    /// Flows that were evicted at the flow limit.
    pub flows_evicted: Counter,
    ports: Mutex<Ports>,
}

/// The counters of the ports that are published now.
#[derive(Debug, Default)]
struct Ports {
    /// Ports with counters of their own, at most [`PORTS_MAX`].
    tracked: BTreeMap<PublishedPort, PortCounts>,
    others: PortCounts,
}

#[derive(Debug, Clone, Default)]
struct PortCounts {
    connections: Arc<Connections>,
    backends: Backends,
}

impl Ports {
    fn set_backends(
        &mut self,
        published: PublishedPort,
        route: &BTreeMap<TaskId, Backend>,
    ) -> BTreeMap<TaskId, Arc<BackendCounts>> {
        let used_elsewhere = self
            .tracked
            .iter()
            .filter(|(port, _)| **port != published)
            .map(|(_, port)| port.backends.len())
            .sum();
        let capacity = BACKENDS_MAX.saturating_sub(used_elsewhere);

        match self.tracked.get_mut(&published) {
            Some(port) => port.backends.set_backends(route, capacity),
            // A port without counters of its own has none for its tasks either.
            None => self.others.backends.set_backends(route, 0),
        }
    }

    /// Returns the counters to export, with their labels. Port `other` is included only once it has had a connection.
    fn export(&mut self) -> Vec<(Labels, PortCounts)> {
        let mut exported = Vec::new();
        for (published, port) in &mut self.tracked {
            port.backends.prune();
            exported.push((labels_of(*published), port.clone()));
        }

        if self.others.connections.accepted.get() > 0 {
            let labels = [
                ("port", "other".to_owned()),
                ("protocol", "other".to_owned()),
            ];
            exported.push((labels, self.others.clone()));
        }
        exported
    }
}

impl IngressMetrics {
    /// Returns the counters for a port that is being opened.
    pub(super) fn port(self: &Arc<Self>, published: PublishedPort) -> PortMetrics {
        let mut ports = self.lock();
        let is_tracked = ports.tracked.len() < PORTS_MAX || ports.tracked.contains_key(&published);
        let counts = if is_tracked {
            ports.tracked.entry(published).or_default()
        } else {
            &ports.others
        };

        PortMetrics {
            metrics: self.clone(),
            published,
            port: counts.connections.clone(),
            all: self.all.clone(),
        }
    }

    /// Removes the counters of a closed port. The totals over all ports are unaffected.
    pub(super) fn close(&self, published: PublishedPort) {
        self.lock().tracked.remove(&published);
    }

    fn lock(&self) -> MutexGuard<'_, Ports> {
        self.ports.lock()
    }
}

/// Name, help text and value of a metric that each port has.
type PortFamily = (&'static str, &'static str, fn(&Connections) -> &Counter);

const PORT_COUNTERS: [PortFamily; 7] = [
    (
        "shoal_ingress_connections",
        "Client connections accepted (UDP: flows started), by published port",
        |port| &port.accepted,
    ),
    (
        "shoal_ingress_given_up",
        "Client connections (UDP: datagrams) that no task accepted, by published port",
        |port| &port.given_up,
    ),
    (
        "shoal_ingress_attempts_failed",
        "Connection attempts to tasks that failed or timed out, by published port",
        |port| &port.attempts_failed,
    ),
    (
        "shoal_ingress_ejections",
        "Times that a task was ejected for a while after failures, by published port",
        |port| &port.ejections,
    ),
    (
        "shoal_ingress_limited",
        "Times that accepting paused at the connection limit of the port, by published port",
        |port| &port.paused,
    ),
    (
        "shoal_ingress_received_bytes",
        "Bytes from clients to tasks, by published port",
        |port| &port.bytes_in,
    ),
    (
        "shoal_ingress_sent_bytes",
        "Bytes from tasks to clients, by published port",
        |port| &port.bytes_out,
    ),
];

/// Names and values of a port's labels.
type Labels = [(&'static str, String); 2];

fn labels_of(published: PublishedPort) -> Labels {
    [
        ("port", published.number.to_string()),
        ("protocol", published.transport.name().to_owned()),
    ]
}

impl Collector for IngressMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let ports = self.lock().export();
        let backends = ports.iter().map(|(labels, port)| (labels, &port.backends));

        backends::encode(&mut encoder, backends)?;
        encode_ports(&mut encoder, &ports)?;
        self.encode_node_counters(&mut encoder)
    }
}

/// Encodes the metrics that each port has.
fn encode_ports(
    encoder: &mut DescriptorEncoder<'_>,
    ports: &[(Labels, PortCounts)],
) -> fmt::Result {
    for (name, help, value) in PORT_COUNTERS {
        let kind = ConstCounter::new(0u64).metric_type();
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for (labels, counts) in ports {
            let count = value(&counts.connections).get();
            ConstCounter::new(count).encode(family.encode_family(labels)?)?;
        }
    }

    let name = "shoal_ingress_connected";
    let help = "Client connections (UDP: flows) that reached a task, by published port and whether the task is on this \
                node";
    let kind = ConstCounter::new(0u64).metric_type();
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for ([port, protocol], counts) in ports {
        for (node, counter) in [
            ("this", &counts.connections.connected_local),
            ("other", &counts.connections.connected_remote),
        ] {
            let labels = [port.clone(), protocol.clone(), ("node", node.to_owned())];
            ConstCounter::new(counter.get()).encode(family.encode_family(&labels)?)?;
        }
    }

    let name = "shoal_ingress_open";
    let help = "Open client connections (UDP: flows), by published port";
    let kind = ConstGauge::new(0i64).metric_type();
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, counts) in ports {
        let open = i64::try_from(counts.connections.open.get()).unwrap_or(i64::MAX);
        ConstGauge::new(open).encode(family.encode_family(labels)?)?;
    }
    Ok(())
}

impl IngressMetrics {
    /// Encodes the counters that belong to no particular port.
    fn encode_node_counters(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let counters = [
            (
                "shoal_ingress_paused",
                "Connections that waited at the connection limit of the node",
                &self.paused,
            ),
            (
                "shoal_ingress_evicted",
                "Connections evicted at a connection limit",
                &self.connections_evicted,
            ),
            (
                "shoal_ingress_accept_errors",
                "Connections that the kernel failed to accept",
                &self.accept_errors,
            ),
            (
                "shoal_ingress_datagrams_dropped",
                "Datagrams dropped because the queue to a task was full",
                &self.datagrams_dropped,
            ),
            (
                "shoal_ingress_flows_evicted",
                "UDP flows evicted at the flow limit",
                &self.flows_evicted,
            ),
            (
                "shoal_ingress_tunnels_served",
                "Connections forwarded to this node by other nodes",
                &self.tunnels_served,
            ),
            (
                "shoal_ingress_tunnels_refused",
                "Connections forwarded by other nodes that reached no task on this node",
                &self.tunnels_refused,
            ),
        ];

        for (name, help, counter) in counters {
            let counter = ConstCounter::new(counter.get());
            let kind = counter.metric_type();
            counter.encode(encoder.encode_descriptor(name, help, None, kind)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) fn touch(metrics: &Arc<IngressMetrics>, published: PublishedPort) {
    let backend = Backend {
        name: "web.1".into(),
        node: Default::default(),
        address: [10, 0, 0, 9].into(),
        port: 80,
        suspect: false,
        is_serving: true,
    };
    metrics
        .port(published)
        .backends(&BTreeMap::from([(TaskId(1), backend)]));
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;

    fn text_of(metrics: &Arc<IngressMetrics>) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(metrics.clone()));
        let mut text = String::new();
        text::encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn ports_are_counted_apart_and_together() {
        let metrics = Arc::new(IngressMetrics::default());
        let web = metrics.port(PublishedPort::tcp(80));
        let db = metrics.port(PublishedPort::tcp(5432));
        metrics
            .port(PublishedPort::udp(80))
            .add(|port| &port.accepted, 7);
        web.add(|port| &port.accepted, 2);
        db.add(|port| &port.accepted, 1);
        db.add(|port| &port.open, 1);
        web.add(|port| &port.bytes_in, 100);
        web.add(|port| &port.connected_remote, 2);
        let text = text_of(&metrics);
        for line in [
            "shoal_ingress_connections_total{port=\"80\",protocol=\"tcp\"} 2",
            "shoal_ingress_connections_total{port=\"80\",protocol=\"udp\"} 7",
            "shoal_ingress_connections_total{port=\"5432\",protocol=\"tcp\"} 1",
            "shoal_ingress_received_bytes_total{port=\"80\",protocol=\"tcp\"} 100",
            "shoal_ingress_connected_total{port=\"80\",protocol=\"tcp\",node=\"other\"} 2",
            "shoal_ingress_open{port=\"5432\",protocol=\"tcp\"} 1",
            "shoal_ingress_paused_total 0",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        assert_eq!(metrics.all.accepted.get(), 10);
        metrics.close(PublishedPort::tcp(80));
        assert!(
            !text_of(&metrics).contains("port=\"80\",protocol=\"tcp\""),
            "a port that is closed is not shown"
        );
        assert_eq!(metrics.all.accepted.get(), 10);
    }

    #[test]
    fn labels_are_bounded() {
        let metrics = Arc::new(IngressMetrics::default());
        for number in 1..=1000 {
            metrics
                .port(PublishedPort::tcp(number))
                .add(|port| &port.accepted, 1);
        }
        let text = text_of(&metrics);
        assert_eq!(
            text.matches("shoal_ingress_connections_total{").count(),
            PORTS_MAX + 1
        );
        assert!(
            text.contains("shoal_ingress_connections_total{port=\"other\",protocol=\"other\"} 744"),
            "{text}"
        );
    }
}

//! Traffic through a node's published ports, parsed from its metrics. Source: OpenMetrics 1.0, the text format.

use std::collections::BTreeMap;

/// Upper bound on the ports that are kept. The daemon reports at most 256 and sums up the rest.
const PORTS_MAX: usize = 512;

/// A published port: its number and protocol as strings.
pub(crate) type Port = (String, String);

/// Counters of each published port since the start of the daemon.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Traffic(pub(crate) BTreeMap<Port, Counters>);

/// The counters of one published port.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Counters {
    /// Number of open connections, or of flows for UDP.
    pub(crate) open: f64,
    /// Number of accepted connections.
    pub(crate) accepted: f64,
    /// Number of accepted connections that could not be forwarded to any task.
    pub(crate) given_up: f64,
    /// Number of failed attempts to connect to a task.
    pub(crate) failed: f64,
    /// Number of bytes from clients.
    pub(crate) received: f64,
    /// Number of bytes to clients.
    pub(crate) sent: f64,
}

/// The traffic of one port per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rate {
    /// Accepted connections per second.
    pub(crate) accepted: f64,
    /// Bytes from clients per second.
    pub(crate) received: f64,
    /// Bytes to clients per second.
    pub(crate) sent: f64,
}

impl Traffic {
    /// Parses the text of the metrics. Skips other metrics and malformed lines.
    pub(crate) fn parse(text: &str) -> Self {
        let mut ports: BTreeMap<Port, Counters> = BTreeMap::new();
        for line in text.lines() {
            let Some((name, port, value)) = sample(line) else {
                continue;
            };
            if ports.len() >= PORTS_MAX && !ports.contains_key(&port) {
                continue;
            }

            let counters = ports.entry(port).or_default();
            let counter = match name {
                "open" => &mut counters.open,
                "connections_total" => &mut counters.accepted,
                "given_up_total" => &mut counters.given_up,
                "attempts_failed_total" => &mut counters.failed,
                "received_bytes_total" => &mut counters.received,
                "sent_bytes_total" => &mut counters.sent,
                _ => continue,
            };
            *counter = value;
        }
        Self(ports)
    }

    /// Returns the traffic of each port per second since `before`. Ports whose counters were reset are omitted.
    pub(crate) fn rates(&self, before: &Self, nanos: i128) -> BTreeMap<Port, Rate> {
        if nanos <= 0 {
            return BTreeMap::new();
        }

        let seconds = nanos as f64 / 1e9;
        let mut rates = BTreeMap::new();
        for (port, counters) in &self.0 {
            if let Some(earlier) = before.0.get(port)
                && let Some(rate) = counters.rate_since(earlier, seconds)
            {
                rates.insert(port.clone(), rate);
            }
        }
        rates
    }
}

impl Counters {
    /// Returns the traffic per second; `None` if a counter was reset.
    fn rate_since(&self, earlier: &Self, seconds: f64) -> Option<Rate> {
        Some(Rate {
            accepted: increase(earlier.accepted, self.accepted)? / seconds,
            received: increase(earlier.received, self.received)? / seconds,
            sent: increase(earlier.sent, self.sent)? / seconds,
        })
    }
}

/// Returns how much a counter has grown; `None` if it was reset.
fn increase(earlier: f64, now: f64) -> Option<f64> {
    (now >= earlier).then_some(now - earlier)
}

/// Parses `shoal_ingress_NAME{port="80",protocol="tcp"} 7`.
fn sample(line: &str) -> Option<(&str, Port, f64)> {
    let (name, rest) = line.strip_prefix("shoal_ingress_")?.split_once('{')?;
    let (labels, value) = rest.split_once("} ")?;

    let value: f64 = value.split(' ').next()?.parse().ok()?;
    if !value.is_finite() {
        return None;
    }

    let port = (
        label_value(labels, "port")?,
        label_value(labels, "protocol")?,
    );
    Some((name, port, value))
}

/// Returns the value of a label without unescaping it, as ports and protocols have no characters that are escaped.
fn label_value(labels: &str, name: &str) -> Option<String> {
    let value = labels
        .split(',')
        .find_map(|label| label.strip_prefix(name)?.strip_prefix("=\""))?;
    value.strip_suffix('"').map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP shoal_ingress_connections x\n\
        shoal_ingress_connections_total{port=\"80\",protocol=\"tcp\"} 12\n\
        shoal_ingress_connections_total{port=\"53\",protocol=\"udp\"} 3\n\
        shoal_ingress_received_bytes_total{port=\"80\",protocol=\"tcp\"} 1000\n\
        shoal_ingress_connected_total{port=\"80\",protocol=\"tcp\",node=\"other\"} 2\n\
        shoal_ingress_open{port=\"80\",protocol=\"tcp\"} 2\n\
        shoal_ingress_open{port=\"80\" 2\nshoal_ingress_open{} x\n\
        shoal_ingress_paused_total 0\nshoal_tasks{state=\"running\"} 9\n# EOF\n";

    fn port(number: &str, protocol: &str) -> Port {
        (number.to_owned(), protocol.to_owned())
    }

    #[test]
    fn metrics_are_read() {
        let traffic = Traffic::parse(TEXT);
        assert_eq!(traffic.0.len(), 2);
        let web = traffic.0[&port("80", "tcp")];
        assert_eq!((web.accepted, web.received, web.open), (12.0, 1000.0, 2.0));
        assert_eq!(traffic.0[&port("53", "udp")].accepted, 3.0);
    }

    #[test]
    fn rates_are_differences_and_a_restart_is_none() {
        let before = Traffic::parse(TEXT);
        let mut after = Traffic::parse(TEXT);
        after.0.get_mut(&port("80", "tcp")).unwrap().received = 3000.0;
        after.0.get_mut(&port("53", "udp")).unwrap().accepted = 1.0;
        let rates = after.rates(&before, 2_000_000_000);
        assert_eq!(
            rates[&port("80", "tcp")],
            Rate {
                accepted: 0.0,
                received: 1000.0,
                sent: 0.0
            }
        );
        assert_eq!(rates.len(), 1);
        assert!(after.rates(&before, 0).is_empty());
        assert!(after.rates(&Traffic::default(), 1).is_empty());
    }

    #[test]
    fn ports_are_bounded() {
        let text: String = (0..2000)
            .map(|port| format!("shoal_ingress_open{{port=\"{port}\",protocol=\"tcp\"}} 1\n"))
            .collect();
        assert_eq!(Traffic::parse(&text).0.len(), PORTS_MAX);
    }
}

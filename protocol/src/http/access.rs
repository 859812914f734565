//! Keeps a private route private: against a published port that bypasses it, and against a rollback.

use super::labels::{self, HttpRoute};
use crate::spec::{PortConfig, PortSettings, PublishMode, ServiceSpec, Transport};

/// A published port through which anyone reaches the target of a private route.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "route {route} is private, but anyone could reach it through the published port for {target}; remove that port, \
     or publish it for the nodes alone, as in 127.0.0.1:{target}:{target}",
    target = port.target_port
)]
pub struct Bypass {
    /// Host name and path of the route.
    pub route: String,
    /// The port, as the spec has it.
    pub port: PortConfig,
}

/// Returns the ports of a service that bypass one of its private routes.
pub fn bypasses(spec: &ServiceSpec) -> Vec<Bypass> {
    let ports = &spec.endpoint_spec.ports;
    if ports.is_empty() {
        return Vec::new();
    }
    let routes = labels::parse(&spec.labels).unwrap_or_default();
    let settings = PortSettings::from_labels(&spec.labels);

    let mut found = Vec::new();
    for port in ports.iter().filter(|port| port.protocol == Transport::Tcp) {
        let address = settings
            .get(&port.published())
            .and_then(|settings| settings.address);
        let is_local = port.publish_mode == PublishMode::Ingress
            && address.is_some_and(|address| address.is_loopback());

        let mut private = routes.iter().filter(|route| is_private(route));
        if !is_local && let Some(route) = private.find(|route| route.port == port.target_port) {
            found.push(Bypass {
                route: format!("{}{}", route.host, route.path),
                port: port.clone(),
            });
        }
    }
    found
}

/// Returns the ports that bypass a private route in `spec`, and did not in `before`.
pub fn new_bypasses(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Vec<Bypass> {
    let known = before.map(bypasses).unwrap_or_default();
    let mut found = bypasses(spec);
    found.retain(|bypass| !known.contains(bypass));
    found
}

/// Gives the routes of a spec that a rollback restores the restrictions that they have now, and drops the ports that
/// would bypass them. Otherwise undoing a bad version would open a site. Returns true if that changes the spec.
pub fn keep_access(restored: &mut ServiceSpec, current: &ServiceSpec) -> bool {
    let is_changed = labels::keep_access_options(&mut restored.labels, &current.labels);
    keep_routes_that_replaced_ports(restored, current);

    let dropped = new_bypasses(restored, Some(current));
    for Bypass { port, .. } in &dropped {
        restored.endpoint_spec.ports.retain(|other| other != port);
        let labels = &mut restored.labels;
        labels.retain(|label, _| PortSettings::port_of(label) != Some(port.published()));
    }
    is_changed || !dropped.is_empty()
}

/// Gives `restored` each private route of `current` whose target it would serve through a public port alone.
fn keep_routes_that_replaced_ports(restored: &mut ServiceSpec, current: &ServiceSpec) {
    let mut with_routes = restored.clone();
    let routes = labels::of_routes(&current.labels);
    with_routes
        .labels
        .extend(routes.map(|(label, value)| (label.clone(), value.clone())));

    for Bypass { port, .. } in new_bypasses(&with_routes, Some(current)) {
        let route = format!("{}{}", labels::PREFIX, port.target_port);
        if restored.labels.contains_key(&route) {
            continue;
        }

        let options = format!("{route}.");
        let kept = labels::of_routes(&current.labels)
            .filter(|(label, _)| **label == route || label.starts_with(&options));
        restored
            .labels
            .extend(kept.map(|(label, value)| (label.clone(), value.clone())));
    }
}

fn is_private(route: &HttpRoute) -> bool {
    route.options.allow.is_some() || route.options.users.is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a service with a route to port 80, these further labels, and a port 8080 with these fields.
    fn service(labels: &str, port: &str) -> ServiceSpec {
        let mut all = json!({"shoal.http.80": "a.test"});
        for (label, value) in labels.split(';').filter_map(|pair| pair.split_once('=')) {
            all[format!("shoal.{label}")] = json!(value);
        }
        let ports = match port {
            "" => String::new(),
            _ => format!(r#"{{"PublishedPort": 8080, {port}}}"#),
        };
        let text = format!(r#"{{"Labels": {all}, "EndpointSpec": {{"Ports": [{ports}]}}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    const TO_ROUTE: &str = r#""TargetPort": 80"#;

    #[test]
    fn only_a_public_port_to_the_target_of_a_private_route_bypasses_it() {
        let in_host_mode = r#""TargetPort": 80, "PublishMode": "host""#;
        for (labels, port, want) in [
            ("http.80.allow=192.0.2.7", TO_ROUTE, true),
            ("http.80.users=staff", TO_ROUTE, true),
            ("http.80.users=staff", in_host_mode, true),
            ("http.80.users=staff;publish.8080=10.0.0.5", TO_ROUTE, true),
            (
                "http.80.users=staff;publish.8080=127.0.0.1",
                TO_ROUTE,
                false,
            ),
            ("http.80.users=staff", r#""TargetPort": 22"#, false),
            (
                "http.80.users=staff",
                r#""TargetPort": 80, "Protocol": "udp""#,
                false,
            ),
            ("", TO_ROUTE, false),
        ] {
            let found = bypasses(&service(labels, port));
            assert_eq!(!found.is_empty(), want, "{labels} {port}");
        }
    }

    #[test]
    fn a_rollback_does_not_bring_a_bypass_back() {
        let private = service("http.80.users=staff", "");
        let mut restored = service("connections.8080=5", TO_ROUTE);
        assert!(keep_access(&mut restored, &private));
        assert_eq!(restored, private);

        let mut without_route = service("", TO_ROUTE);
        without_route.labels.clear();
        assert!(keep_access(&mut without_route, &private));
        assert_eq!(without_route, private);

        let stored = service("http.80.users=staff", TO_ROUTE);
        assert!(!keep_access(&mut stored.clone(), &stored));
    }
}

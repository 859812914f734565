//! Specs and writes for simulated users.

use serde_json::{Value, json};
use shoal_protocol::ServiceId;
use shoal_protocol::write::Write;

/// Returns the spec of a replicated service. Publishes port 80 of its tasks on `port`, or nothing if `port` is 0.
pub fn spec(name: &str, replicas: u64, port: u16) -> Value {
    let mut spec = json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": "fake"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    if port != 0 {
        let port = json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": port, "PublishMode": "ingress"});
        spec["EndpointSpec"] = json!({"Ports": [port]});
    }
    spec
}

/// Returns the write that creates a service with the spec of [`spec`].
pub fn create(id: u128, name: &str, replicas: u64, port: u16) -> Write {
    Write::CreateService {
        id: ServiceId(id),
        spec: spec(name, replicas, port).to_string(),
        credentials: None,
    }
}

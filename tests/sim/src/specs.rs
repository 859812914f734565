//! Specs and writes for simulated users.

use serde_json::{Value, json};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{Kind, ObjectId, ServiceId};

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
    create_from(ServiceId(id), &spec(name, replicas, port))
}

/// Returns the write that creates a service with any spec.
pub fn create_from(id: ServiceId, spec: &Value) -> Write {
    Write::CreateService {
        id,
        spec: spec.to_string(),
        credentials: None,
    }
}

/// Returns the write that replaces the spec of a service, if that is still at `version`.
pub fn update(id: ServiceId, version: u64, spec: &Value) -> Write {
    Write::UpdateService {
        id,
        version,
        spec: spec.to_string(),
        rollback: false,
        credentials: CredentialsChange::Keep,
    }
}

/// Returns the write that creates a network.
pub fn create_network(id: ObjectId, spec: &Value) -> Write {
    Write::CreateObject {
        kind: Kind::Network,
        id,
        spec: spec.to_string(),
        data: Vec::new(),
        key_generation: 0,
    }
}

//! Nodes in the format of Docker's API.

use shoal_control::status::findings::one_line;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{
    self, Description, EngineDescription, ManagerStatus, Node, NodeStatus, Plugin, Reachability,
    TlsInfo, Version,
};
use shoal_protocol::spec::{Platform, Reservations};

use super::string_or_empty;
use crate::snapshot::{NodeState, NodeView};

/// The status message of a node with an incompatible version.
pub(crate) const INCOMPATIBLE: &str = "runs a version that this one cannot talk to: upgrade it";

/// Renders a node; `tls` describes the authority that issued its certificate.
pub(crate) fn node(view: &NodeView, tls: &TlsInfo) -> Node {
    let status = view.status.clone().unwrap_or_default();
    let reachability = match view.state {
        NodeState::Ready | NodeState::Suspect => Reachability::Reachable,
        NodeState::Down | NodeState::Incompatible => Reachability::Unreachable,
        NodeState::Unknown => Reachability::Unknown,
    };

    Node {
        id: view.id.to_string(),
        version: Version {
            index: view.object.index,
        },
        created_at: view.object.created.to_string(),
        updated_at: view.object.updated.to_string(),
        spec: view.spec.clone(),
        description: Description {
            hostname: status.hostname,
            platform: Platform {
                architecture: status.architecture,
                os: status.os,
            },
            resources: Reservations {
                nano_cpus: status.nano_cpus,
                memory_bytes: status.memory_bytes,
                generic_resources: status.generic.list(),
            },
            devices: status.devices.into_iter().collect(),
            engine: EngineDescription {
                engine_version: status.version,
                labels: status.engine_labels,
                plugins: vec![Plugin {
                    r#type: "Driver".to_owned(),
                    name: status.engine,
                }],
            },
            tls_info: tls.clone(),
        },
        status: NodeStatus {
            state: state(view.state),
            message: message(view),
            addr: string_or_empty(status.address.map(|address| address.ip())),
        },
        manager_status: (view.spec.role == Role::Manager).then_some(ManagerStatus {
            leader: view.leader,
            reachability,
            addr: string_or_empty(status.address),
        }),
    }
}

/// Returns Docker's name for a state. A suspect node counts as ready, since it keeps its tasks.
fn state(state: NodeState) -> docker_api::NodeState {
    match state {
        NodeState::Ready | NodeState::Suspect => docker_api::NodeState::Ready,
        NodeState::Down => docker_api::NodeState::Down,
        NodeState::Unknown | NodeState::Incompatible => docker_api::NodeState::Unknown,
    }
}

/// Describes the problems of a node, separated by semicolons; empty if there are none.
fn message(view: &NodeView) -> String {
    let mut parts = Vec::new();
    if view.state == NodeState::Suspect {
        parts.push("not responding; being probed".to_owned());
    }
    if view.state == NodeState::Incompatible {
        parts.push(INCOMPATIBLE.to_owned());
    }

    if let Some(status) = &view.status {
        if status.restarting {
            parts.push("announced a restart".to_owned());
        }
        if let Some(unfitness) = &status.unfitness {
            parts.push(format!("unfit for tasks: {}", one_line(&unfitness.detail)));
        }
        for (port, error) in &status.port_errors {
            parts.push(format!("port {port}: {error}"));
        }
    }

    parts.join("; ")
}

//! The cluster, the daemon and its version, in the format of Docker's API.

use serde_json::{Value, json};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{JoinTokens, LocalNodeState, Peer, Swarm, SwarmInfo, Version};
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::cluster::{ClusterSpec, NAME};
use shoal_protocol::value::{ClusterObject, NodeStatus};

use super::{string_or_empty, tls_info};
use crate::server::api_version::min_version;
use crate::snapshot::{NodeState, NodeView, Snapshot};

/// Returns the cluster's settings, including those that are only displayed.
pub(crate) fn swarm_spec(cluster: &ClusterObject) -> ClusterSpec {
    let mut spec = cluster.shown();
    spec.name = NAME.to_owned();
    spec.data_path_port = 0; // the API reports it outside the spec
    spec.on_node_loss.clear();
    spec.provisional_tasks = None;
    spec.labels.get_or_insert_default();
    spec.dispatcher.is_chosen = None;

    let history = &mut spec.orchestration.task_history_retention_limit;
    history.get_or_insert(i64::try_from(cluster.settings.task_history).unwrap_or(i64::MAX));
    spec.ca_config.node_cert_expiry = cluster.settings.certificate_ns;
    spec.encryption_config.auto_lock_managers = Some(cluster.settings.auto_lock);
    spec
}

/// Renders the cluster. `rotating` is true while its root is being replaced. `tokens` are for managers only.
pub(crate) fn swarm(cluster: &ClusterObject, rotating: bool, tokens: Option<JoinTokens>) -> Swarm {
    let ClusterSettings {
        pools, pool_prefix, ..
    } = &cluster.settings;

    Swarm {
        id: cluster.id.to_string(),
        version: Version {
            index: cluster.index,
        },
        created_at: cluster.created.to_string(),
        updated_at: cluster.updated.to_string(),
        spec: swarm_spec(cluster),
        tls_info: tls_info(&cluster.root_pem),
        root_rotation_in_progress: rotating,
        default_addr_pool: (!cluster.settings.has_default_pool())
            .then(|| pools.iter().map(ToString::to_string).collect()),
        subnet_size: *pool_prefix,
        data_path_port: cluster.shown().data_path_port,
        join_tokens: tokens,
    }
}

/// Renders the response to `/info`. `snapshot` must contain all nodes. Without a snapshot, `inactive_state` gives the
/// node's state and the reason for it.
pub(crate) fn info(
    node: &NodeStatus,
    snapshot: Option<&Snapshot>,
    inactive_state: (LocalNodeState, String),
) -> Value {
    let labels: Vec<String> = node
        .engine_labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();

    json!({
        "ID": string_or_empty(snapshot.map(|snapshot| snapshot.me)),
        "Name": node.hostname,
        "ServerVersion": node.version,
        "Driver": node.engine,
        "OSType": node.os,
        "OperatingSystem": node.os,
        "Architecture": node.architecture,
        "NCPU": node.nano_cpus / 1_000_000_000,
        "MemTotal": node.memory_bytes,
        "Labels": labels,
        "ExperimentalBuild": false,
        "LiveRestoreEnabled": true,
        "Plugins": {"Volume": [], "Network": [], "Authorization": null, "Log": []},
        "SecurityOptions": [],
        "Warnings": [],
        "GenericResources": if node.generic.is_empty() { Value::Null } else { json!(node.generic.list()) },
        "Swarm": swarm_info(node, snapshot, inactive_state),
    })
}

fn swarm_info(
    node: &NodeStatus,
    snapshot: Option<&Snapshot>,
    inactive_state: (LocalNodeState, String),
) -> SwarmInfo {
    let node_addr = string_or_empty(node.address.map(|address| address.ip()));
    let Some(snapshot) = snapshot else {
        let (local_node_state, error) = inactive_state;
        if local_node_state == LocalNodeState::Inactive {
            return SwarmInfo::default();
        }
        return SwarmInfo {
            node_addr,
            local_node_state,
            error,
            ..SwarmInfo::default()
        };
    };

    let is_manager = snapshot.role == Role::Manager;
    let managers: Vec<_> = snapshot
        .nodes
        .iter()
        .filter(|node| node.spec.role == Role::Manager)
        .collect();
    let remote = managers
        .iter()
        .filter(|manager| manager.state != NodeState::Down)
        .filter_map(|manager| peer(manager));
    let cluster = match &snapshot.cluster {
        Some(cluster) if is_manager => Some(swarm(cluster, snapshot.rotating, None)),
        Some(_) | None => None,
    };

    SwarmInfo {
        node_id: snapshot.me.to_string(),
        node_addr,
        local_node_state: LocalNodeState::Active,
        control_available: is_manager,
        error: String::new(),
        remote_managers: Some(remote.collect()),
        nodes: snapshot.nodes.len(),
        managers: managers.len(),
        cluster,
    }
}

/// Returns a node's ID and address; `None` if its address is unknown.
fn peer(node: &NodeView) -> Option<Peer> {
    let address = node.status.as_ref()?.address?;
    Some(Peer {
        node_id: node.id.to_string(),
        addr: address.to_string(),
    })
}

/// Adds the cluster's part of [`info`] to the engine's own response. If the engine gave none, returns `daemon` with a
/// warning.
pub(crate) fn info_with_engine(daemon: Value, engine: Result<Value, String>) -> Value {
    let mut engine = match engine {
        Ok(engine) if engine.is_object() => engine,
        Ok(_) => return with_warning(daemon, "the Docker Engine's response to /info is malformed"),
        Err(error) => return with_warning(daemon, &error),
    };

    let mut labels = daemon["Labels"].as_array().cloned().unwrap_or_default();
    labels.extend(engine["Labels"].as_array().cloned().unwrap_or_default());

    engine["Swarm"] = daemon["Swarm"].clone();
    engine["Name"] = daemon["Name"].clone();
    engine["Labels"] = json!(labels);
    engine["GenericResources"] = daemon["GenericResources"].clone();
    engine
}

fn with_warning(mut info: Value, error: &str) -> Value {
    info["Warnings"] = json!([format!("WARNING: {error}")]);
    info
}

/// Renders the response to `/version`. `engine` is the engine's own response. Docker's client reads `Components`, not
/// the top-level fields, and expects the daemon under the name `Engine`.
pub(crate) fn version(node: &NodeStatus, api_version: &str, engine: Option<&Value>) -> Value {
    // Docker's clients compare architectures by Go's names.
    let architecture = match node.architecture.as_str() {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let oldest = min_version(engine.and_then(|engine| engine["MinAPIVersion"].as_str()));

    let daemon = json!({
        "Name": "Engine",
        "Version": node.version,
        "Details": {
            "ApiVersion": api_version,
            "MinAPIVersion": oldest,
            "Os": node.os,
            "Arch": architecture,
            "Experimental": "false",
            "GitCommit": "",
            "GoVersion": "",
            "KernelVersion": "",
            "BuildTime": "",
        },
    });
    let mut components = vec![daemon];
    if let Some(engine_components) = engine.and_then(|engine| engine["Components"].as_array()) {
        for mut component in engine_components.iter().cloned() {
            if component["Name"] == "Engine" {
                component["Name"] = json!("Docker Engine");
            }
            components.push(component);
        }
    }

    json!({
        "Platform": {"Name": "shoal"},
        "Components": components,
        "Version": node.version,
        "ApiVersion": api_version,
        "MinAPIVersion": oldest,
        "GitCommit": "",
        "GoVersion": "",
        "Os": node.os,
        "Arch": architecture,
        "KernelVersion": "",
        "BuildTime": "",
    })
}

//! The cluster, the daemon and its version, in the format of Docker's API.

use serde_json::{Value, json};
use shoal_protocol::docker_api::{JoinTokens, LocalNodeState, Peer, Swarm, SwarmInfo, Version};
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::cluster::{ClusterSpec, NAME};
use shoal_protocol::token::Role;
use shoal_protocol::value::{ClusterObject, NodeStatus};

use super::tls_info;
use crate::server::api_version::min_version;
use crate::snapshot::{NodeState, Snapshot};

/// Returns the cluster's settings, including those that are only displayed.
pub(crate) fn swarm_spec(cluster: &ClusterObject) -> ClusterSpec {
    let mut spec = cluster.shown();
    spec.name = NAME.to_owned();
    spec.data_path_port = 0; // the API has it beside the spec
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

/// Renders the daemon. `snapshot` contains all nodes; without one, `inactive_state` is the node's state and the reason
/// for it.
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
        "ID": snapshot.map_or_else(String::new, |snapshot| snapshot.me.to_string()),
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
    let node_addr = node
        .address
        .map_or_else(String::new, |address| address.ip().to_string());
    let Some(snapshot) = snapshot else {
        let (local_node_state, error) = inactive_state;
        return match local_node_state {
            LocalNodeState::Inactive => SwarmInfo::default(),
            _ => SwarmInfo {
                node_addr,
                local_node_state,
                error,
                ..SwarmInfo::default()
            },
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
        .filter_map(|manager| {
            let addr = manager.status.as_ref()?.address?.to_string();
            Some(Peer {
                node_id: manager.id.to_string(),
                addr,
            })
        });
    SwarmInfo {
        node_id: snapshot.me.to_string(),
        node_addr,
        local_node_state: LocalNodeState::Active,
        control_available: is_manager,
        error: String::new(),
        remote_managers: Some(remote.collect()),
        nodes: snapshot.nodes.len(),
        managers: managers.len(),
        cluster: snapshot
            .cluster
            .as_ref()
            .filter(|_| is_manager)
            .map(|cluster| swarm(cluster, snapshot.rotating, None)),
    }
}

/// Adds the cluster's part of [`info`] to the engine's own response. If the engine gave none, returns `daemon` with a
/// warning.
pub(crate) fn info_with_engine(daemon: Value, engine: Result<Value, String>) -> Value {
    match engine {
        Ok(mut engine) if engine.is_object() => {
            let names = |value: &Value| value["Labels"].as_array().cloned().unwrap_or_default();
            let labels: Vec<Value> = names(&daemon).into_iter().chain(names(&engine)).collect();
            engine["Swarm"] = daemon["Swarm"].clone();
            engine["Name"] = daemon["Name"].clone();
            engine["Labels"] = json!(labels);
            engine["GenericResources"] = daemon["GenericResources"].clone();
            engine
        }
        failed => {
            let mut daemon = daemon;
            let error = failed
                .err()
                .unwrap_or_else(|| "the Docker Engine's answer to /info is malformed".to_owned());
            daemon["Warnings"] = json!([format!("WARNING: {error}")]);
            daemon
        }
    }
}

/// Renders the versions. `engine` is the engine's own response. Docker's client reads `Components`, not the fields
/// beside it, and expects the daemon under the name `Engine`.
pub(crate) fn version(node: &NodeStatus, api_version: &str, engine: Option<&Value>) -> Value {
    // Docker's clients compare architectures by Go's names.
    let architecture = match node.architecture.as_str() {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let oldest = min_version(engine.and_then(|engine| engine["MinAPIVersion"].as_str()));
    let daemon = json!({"Name": "Engine", "Version": node.version, "Details": {"ApiVersion": api_version,
        "MinAPIVersion": oldest, "Os": node.os, "Arch": architecture, "Experimental": "false",
        "GitCommit": "", "GoVersion": "", "KernelVersion": "", "BuildTime": ""}});
    let engine_components = engine
        .and_then(|engine| engine["Components"].as_array())
        .into_iter()
        .flatten()
        .cloned();
    let engine_components = engine_components.map(|mut component| {
        if component["Name"] == "Engine" {
            component["Name"] = json!("Docker Engine");
        }
        component
    });
    let components: Vec<Value> = std::iter::once(daemon).chain(engine_components).collect();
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

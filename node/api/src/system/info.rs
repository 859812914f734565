//! `/_ping`, `/version` and `/info`: how the daemon describes itself to clients.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use shoal_containers::driver::inventory::ContainerState;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::LocalNodeState;

use crate::error::LOCKED;
use crate::server::api_version::max_version;
use crate::snapshot::{Selector, SnapshotQuery};
use crate::{Api, render};

/// `GET` and `HEAD /_ping`, with Docker's headers.
pub(super) async fn ping(State(api): State<Api>) -> (HeaderMap, &'static str) {
    let swarm = match api.backend.snapshot(SnapshotQuery::default()).await {
        Ok(snapshot) if snapshot.role == Role::Manager => "active/manager",
        Ok(_) => "active/worker",
        Err(_) if api.backend.is_locked() => "locked",
        Err(_) if api.backend.waiting_for().is_some() => "pending",
        Err(_) => "inactive",
    };

    let mut headers = HeaderMap::new();
    headers.insert("swarm", HeaderValue::from_static(swarm));
    headers.insert(
        "cache-control",
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );

    // Querying the engine here lets the middleware announce the right API version from the client's first request on.
    if let Some(engine) = api.backend.engine()
        && let Some(engine_version) = engine.version().await
        && let Ok(builder) = HeaderValue::from_str(&engine_version.builder)
    {
        headers.insert("builder-version", builder);
    }

    (headers, "OK")
}

/// `GET /version`.
pub(super) async fn version(State(api): State<Api>) -> Json<Value> {
    let node = api.backend.node_status();
    let Some(engine) = api.backend.engine() else {
        return Json(render::version(&node, max_version(None), None));
    };

    let engine_version = engine.version().await;
    let from_engine = engine.get_json("/version").await.ok();
    let version = max_version(
        engine_version
            .as_ref()
            .map(|engine_version| engine_version.version.as_str()),
    );
    Json(render::version(&node, version, from_engine.as_ref()))
}

/// `GET /info`.
pub(crate) async fn info(State(api): State<Api>) -> Json<Value> {
    let selection = SnapshotQuery {
        nodes: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await.ok();

    // In a cluster, the node's status contains measured values.
    let measured = snapshot.as_ref().and_then(|snapshot| {
        snapshot
            .nodes
            .iter()
            .find(|node| node.id == snapshot.me)
            .and_then(|node| node.status.clone())
    });
    let inactive_state = match (api.backend.is_locked(), api.backend.waiting_for()) {
        (true, _) => (LocalNodeState::Locked, LOCKED.to_owned()),
        (false, Some(missing)) => (LocalNodeState::Pending, missing),
        (false, None) => (LocalNodeState::Inactive, String::new()),
    };
    let status = measured.unwrap_or_else(|| api.backend.node_status());
    let daemon = render::info(&status, snapshot.as_ref(), inactive_state);

    let Some(engine) = api.backend.engine() else {
        return Json(with_inventory(&api, daemon).await);
    };
    let from_engine = engine
        .get_json("/info")
        .await
        .map_err(|error| error.message);
    Json(render::info_with_engine(daemon, from_engine))
}

/// Adds the fields that a Docker Engine would report: counts of containers and images, kernel and plugins.
async fn with_inventory(api: &Api, mut info: Value) -> Value {
    let Ok(inventory) = api.backend.inventory().await else {
        return info;
    };
    let containers = match inventory.containers(false).await {
        Ok(containers) => containers,
        Err(error) => {
            let mut warnings = info["Warnings"].as_array().cloned().unwrap_or_default();
            warnings.push(format!("WARNING: failed to count containers: {error}").into());
            info["Warnings"] = warnings.into();
            Vec::new()
        }
    };

    let paused = containers
        .iter()
        .filter(|container| container.is_paused)
        .count();
    let running = containers
        .iter()
        .filter(|container| matches!(container.state, ContainerState::Running { .. }))
        .count();
    let images = api.backend.images().await.map_or(0, |images| images.len());

    info["Containers"] = json!(containers.len());
    info["ContainersRunning"] = json!(running - paused);
    info["ContainersPaused"] = json!(paused);
    info["ContainersStopped"] = json!(containers.len() - running);
    info["Images"] = json!(images);
    info["KernelVersion"] = json!(rustix::system::uname().release().to_string_lossy());
    info["LoggingDriver"] = json!("json-file");
    info["Plugins"]["Log"] = json!(["json-file"]);
    info["Plugins"]["Volume"] = json!(["local"]);
    info["Plugins"]["Network"] = json!(["bridge", "host", "null", "overlay"]);
    info
}

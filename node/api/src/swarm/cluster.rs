//! `/swarm`: creates, joins, unlocks and leaves the cluster, and updates its tokens and settings.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::{Extensions, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_identity::UnlockKey;
use shoal_protocol::credentials::token::{JoinToken, Role};
use shoal_protocol::docker_api::{KnownError, Swarm};
use shoal_protocol::network::subnet::InvalidSubnet;
use shoal_protocol::spec::Availability;
use shoal_protocol::spec::cluster::{ClusterSpec, InitRequest, JoinRequest};
use shoal_protocol::value::ClusterObject;
use shoal_protocol::{ClusterId, NodeId, WallTime};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use self::settings::SettingsUpdate;
use crate::backend::{AddressOptions, ClusterUpdate, InitOptions, JoinOptions};
use crate::server::caller::Caller;
use crate::server::query;
use crate::snapshot::SnapshotQuery;
use crate::{Api, ApiError, render};

mod settings;

/// Upper bound on the bytes of a request to unlock; larger ones get status 413.
pub(crate) const UNLOCK_BYTES_MAX: usize = 4096;

/// How long a join waits for the new member to reach a quorum, and how often it checks.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Upper bound on the addresses of members in a request to join.
const SEEDS_MAX: usize = 64;

/// The allowed ports for traffic between tasks. Source: Docker.
const DATA_PATH_PORTS: std::ops::RangeInclusive<u32> = 1024..=49_151;

/// Parses and checks the parameters of a new cluster.
fn init_options(request: InitRequest) -> Result<InitOptions, ApiError> {
    let defaults = ClusterObject::first(
        ClusterId(0),
        NodeId(0),
        String::new(),
        Vec::new(),
        WallTime(0),
    );
    let SettingsUpdate {
        mut settings,
        mut shown,
        ..
    } = settings::apply(&request.spec, &defaults)?;
    // Docker's client sends this setting in two places.
    settings.auto_lock |= request.auto_lock_managers;

    for pool in &request.default_addr_pool {
        let subnet = pool
            .parse()
            .map_err(|error: InvalidSubnet| ApiError::invalid(error.to_string()))?;
        settings.pools.push(subnet);
    }
    match request.subnet_size {
        // Docker stores its default address pool if the client gives neither pools nor a size. If the client gives a
        // size, Docker stores none.
        0 if settings.pools.is_empty() => settings.pools = settings.pools(),
        0 => {}
        size => settings.pool_prefix = u8::try_from(size).unwrap_or(u8::MAX),
    }

    match request.data_path_port {
        0 => {}
        port if DATA_PATH_PORTS.contains(&port) => shown.data_path_port = port,
        port => {
            let text = format!("Invalid DataPathPort {port}: must be between 1024 and 49151");
            return Err(ApiError::invalid(text));
        }
    }

    let cluster = ClusterObject {
        settings,
        shown: settings::to_json(&shown),
        ..defaults
    };
    cluster.check().map_err(settings::invalid)?;

    Ok(InitOptions {
        settings: cluster.settings,
        shown: cluster.shown,
        availability: availability(&request.availability)?,
        addresses: AddressOptions {
            listen: request.listen_addr,
            advertise: request.advertise_addr,
        },
    })
}

/// Parses the availability of a new member; an empty string means active.
pub(crate) fn availability(text: &str) -> Result<Availability, ApiError> {
    match text {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(ApiError::invalid(format!(
            "invalid availability {other:?}, only active, pause and drain are supported"
        ))),
    }
}

/// `GET /swarm`. A read-only socket gets no join tokens.
pub(crate) async fn inspect(
    State(api): State<Api>,
    extensions: Extensions,
) -> Result<Json<Swarm>, ApiError> {
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    if snapshot.role != Role::Manager {
        return Err(ApiError::not_manager());
    }

    let tokens = if Caller::from_extensions(&extensions).read_only {
        None
    } else {
        Some(api.backend.join_tokens().await?)
    };
    let cluster = snapshot.cluster.ok_or_else(settings_missing)?;
    Ok(Json(render::swarm(&cluster, snapshot.rotating, tokens)))
}

fn settings_missing() -> ApiError {
    ApiError::unavailable("the cluster's settings have not arrived yet")
}

/// `POST /swarm/init`.
pub(crate) async fn init(State(api): State<Api>, body: String) -> Result<Json<NodeId>, ApiError> {
    let request: InitRequest = query::json_body(&body)?;
    // On a node outside any cluster `force_new_cluster` has no effect, as with Docker.
    if request.force_new_cluster && api.backend.snapshot(SnapshotQuery::default()).await.is_ok() {
        api.backend.recover().await?;
    } else {
        api.require_no_cluster().await?;
        api.backend.init(init_options(request)?).await?;
    }

    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    Ok(Json(snapshot.me))
}

/// `POST /swarm/join`.
pub(crate) async fn join(State(api): State<Api>, body: String) -> Result<StatusCode, ApiError> {
    let request: JoinRequest = query::json_body(&body)?;
    api.require_no_cluster().await?;

    let availability = availability(&request.availability)?;
    let seeds = request.remote_addrs;
    if seeds.is_empty() || seeds.len() > SEEDS_MAX {
        return Err(ApiError::invalid(format!(
            "expected 1 to {SEEDS_MAX} addresses of nodes to join"
        )));
    }
    if request.join_token.parse::<JoinToken>().is_err() {
        return Err(ApiError::invalid(
            "rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster",
        ));
    }

    let options = JoinOptions {
        seeds,
        token: request.join_token.trim().to_owned(),
        availability,
        addresses: AddressOptions {
            listen: request.listen_addr,
            advertise: request.advertise_addr,
        },
    };
    api.backend.join(options).await?;
    api.await_quorum().await;
    Ok(StatusCode::OK)
}

impl Api {
    /// Waits until a new member has reached the voters, so that the next command does not find it without a quorum.
    async fn await_quorum(&self) {
        let reached = timeout(QUORUM_TIMEOUT, async {
            while self.backend.lacks_quorum().await {
                sleep(QUORUM_POLL_INTERVAL).await;
            }
        });
        if reached.await.is_err() {
            tracing::warn!("this node has joined, but does not reach a quorum yet");
        }
    }

    /// Fails if this node is in a cluster. Docker checks that before it looks at the rest of the request.
    async fn require_no_cluster(&self) -> Result<(), ApiError> {
        let is_member = self.backend.is_locked()
            || self
                .backend
                .snapshot(SnapshotQuery::default())
                .await
                .is_ok();
        if is_member {
            Err(ApiError::unavailable(
                KnownError::AlreadyInCluster.to_string(),
            ))
        } else {
            Ok(())
        }
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct LeaveQuery {
    force: Option<String>,
}

/// `POST /swarm/leave`.
pub(crate) async fn leave(
    State(api): State<Api>,
    Query(query): Query<LeaveQuery>,
) -> Result<StatusCode, ApiError> {
    api.backend
        .leave(query::is_true(query.force.as_deref()))
        .await?;
    Ok(StatusCode::OK)
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UpdateQuery {
    version: Option<String>,
    rotate_worker_token: Option<String>,
    rotate_manager_token: Option<String>,
    rotate_manager_unlock_key: Option<String>,
}

/// `POST /swarm/update`: changes the settings and rotates the join tokens, the unlock key and the root.
pub(crate) async fn update(
    State(api): State<Api>,
    Query(query): Query<UpdateQuery>,
    body: String,
) -> Result<StatusCode, ApiError> {
    let version = query::version("swarm", query.version.as_deref())?;
    let spec: ClusterSpec = query::json_body(&body)?;
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    if snapshot.role != Role::Manager {
        return Err(ApiError::not_manager());
    }

    let cluster = snapshot.cluster.ok_or_else(settings_missing)?;
    let requested = settings::apply(&spec, &cluster)?;

    let mut tokens = Vec::new();
    if query::is_true(query.rotate_worker_token.as_deref()) {
        tokens.push(Role::Worker);
    }
    if query::is_true(query.rotate_manager_token.as_deref()) {
        tokens.push(Role::Manager);
    }
    let change = ClusterUpdate {
        tokens,
        keys: requested.rotates_root,
        cluster_secret: false,
        unlock_key: query::is_true(query.rotate_manager_unlock_key.as_deref()),
        settings: (requested.settings != cluster.settings).then_some(requested.settings),
        shown: (requested.shown != cluster.shown()).then(|| settings::to_json(&requested.shown)),
    };

    // The write is made even if it changes nothing, because clients wait for the next index.
    api.backend.rotate(change, version).await?;
    Ok(StatusCode::OK)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct UnlockRequest {
    unlock_key: Option<String>,
}

/// `POST /swarm/unlock`.
pub(crate) async fn unlock(State(api): State<Api>, body: String) -> Result<StatusCode, ApiError> {
    let body = Zeroizing::new(body);
    // The parser's message could quote the key, so it is left out.
    let mut request: UnlockRequest =
        serde_json::from_str(&body).map_err(|_| ApiError::invalid("invalid JSON"))?;
    let text = Zeroizing::new(request.unlock_key.take().unwrap_or_default());

    // As with Docker, a node that is not locked reports that before it looks at the key.
    if !api.backend.is_locked() {
        let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
        return Err(match snapshot.role {
            Role::Manager => ApiError::new(StatusCode::CONFLICT, "swarm is not locked"),
            Role::Worker => ApiError::not_manager(),
        });
    }

    let key = UnlockKey::from_text(&text).map_err(|error| ApiError::invalid(error.to_string()))?;
    api.backend.unlock(key).await?;
    Ok(StatusCode::OK)
}

/// `GET /swarm/unlockkey`.
pub(crate) async fn unlock_key(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    let snapshot = api.backend.snapshot(SnapshotQuery::default()).await?;
    if snapshot.role != Role::Manager {
        return Err(ApiError::not_manager());
    }

    let key = api.backend.unlock_key().await?;
    let key = key.as_ref().map_or("", |key| key.as_str());
    Ok(Json(json!({"UnlockKey": key})))
}

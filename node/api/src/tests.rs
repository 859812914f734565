//! Tests the API over a real socket, in front of a fake node with a real replicated state.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use shoal_containers::docker::network::engine_names;
use shoal_containers::driver::container_manager::ContainerManager;
use shoal_containers::driver::exec::{ExecProcess, Program};
use shoal_containers::driver::inventory::Inventory;
use shoal_containers::driver::volumes::Volumes;
use shoal_containers::driver::{
    DriverError, ImageInfo, LogLine, LogQuery, LogStream, Processes, RemovedImage,
};
use shoal_containers::log_archive::LogArchive;
use shoal_control::core::catalog::write_rules;
use shoal_control::membership::renewal::Validity;
use shoal_control::network::overlay::Attachment;
use shoal_control::state::store::Store;
use shoal_control::storage::volumes::{PlannedPromotion, promotion};
use shoal_identity::{Backup, ManagerKey, Purpose, UnlockKey};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::KnownVolume;
use shoal_protocol::docker_api::{ContainerStats, JoinTokens, TaskReachability};
use shoal_protocol::http::{HttpRoute, RenewRequest};
use shoal_protocol::object::{self, Sealed};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::record::SlotName;
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::spec::{Availability, PortConfig};
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::{
    self, ClusterObject, NodeObject, NodeStatus, Progress, ServiceObject, Slot, SlotTask,
    TaskReport, UpdateState,
};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{
    ClusterId, Key, Kind, Level, NodeId, ObjectId, ServiceId, Stamp, TaskId, TaskState, WallTime,
};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::Standby;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::backend::{
    AddressReservation, ClusterUpdate, InitOptions, JoinOptions, LocalBackend, LogLines,
    LogsBackend, ProxyBackend, ShoalBackend, SnapshotBackend, SwarmBackend, SystemBackend,
};
use crate::server::frames;
use crate::server::listen::UnixSocket;
use crate::snapshot::NodeState;
use crate::snapshot::source::Source;
use crate::snapshot::status::{LeaseFacts, NodeFacts, StatusFacts};
use crate::{ApiError, DockerProxy, EventBus, Metrics, Snapshot, SnapshotQuery, router};

mod docker_proxy;
mod events;
mod fake_backend;
mod local;
mod logs;
mod page;
mod server;
mod swarm;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const WEB: ServiceId = ServiceId(10);
const NOW: WallTime = WallTime(1_795_398_720_000_000_000);
const SPEC: &str = r#"{"Name":"web","Labels":{"tier":"front"},"TaskTemplate":{"ContainerSpec":{"Image":"lab/web:1","Init":false}},"Mode":{"Replicated":{"Replicas":3}},"EndpointSpec":{"Mode":"vip","Ports":[{"Protocol":"tcp","TargetPort":80,"PublishedPort":8080,"PublishMode":"ingress"}]}}"#;

/// A node whose replicated state the tests fill.
struct FakeBackend {
    store: Mutex<Store>,
    role: Role,
    in_cluster: bool,
    other_state: NodeState,
    writes: Mutex<Vec<Write>>,
    /// The key that unlocks this node; `None` if it is not locked.
    lock: Option<UnlockKey>,
    /// What this node waits for, if anything.
    waiting_for: Option<String>,
    /// The parameters of the clusters that were created.
    initialized: Mutex<Vec<InitOptions>>,
    /// The parameters with which clusters were joined.
    joined: Mutex<Vec<JoinOptions>>,
    /// The backups that were restored: number of records, availability, and whether it was forced.
    restored: Mutex<Vec<(usize, Availability, bool)>>,
    rotations: Mutex<Vec<ClusterUpdate>>,
    write_error: Mutex<Option<WriteError>>,
    loaded: Mutex<Vec<Vec<u8>>>,
    /// The tasks whose output was read.
    logs_read: Mutex<Vec<TaskId>>,
    /// The other node's responses to requests for output; the last one is repeated.
    peer_responses: Mutex<VecDeque<Result<Body, ApiError>>>,
    /// The requests that the other node received.
    peer_requests: Mutex<Vec<String>>,
    engine: Option<Arc<DockerProxy>>,
    inventory: Option<Arc<dyn Inventory>>,
    events: Arc<EventBus>,
    /// Number of reservations of addresses.
    reserved: AtomicU32,
}

fn put(store: &mut Store, key: Key, value: &value::Value) {
    let stamp = Stamp {
        lineage: 0,
        epoch: 1,
        seq: store.stamp(&key).map_or(1, |stamp| stamp.seq + 1),
    };
    let author = key.status_of().unwrap_or(ME);
    store.put(key, stamp, author, Some(value)).unwrap();
}

fn node(store: &mut Store, id: NodeId, hostname: &str, role: &str) {
    let spec = format!(r#"{{"Labels":{{"zone":"a"}},"Role":"{role}","Availability":"active"}}"#);
    let object = NodeObject {
        index: 4,
        created: WallTime(1),
        updated: WallTime(2),
        spec,
    };
    put(store, Key::Node(id), &value::Value::Node(object));
    put(
        store,
        Key::NodeStatus(id),
        &value::Value::NodeStatus(status_of(hostname)),
    );
}

fn status_of(hostname: &str) -> NodeStatus {
    NodeStatus {
        hostname: hostname.to_owned(),
        address: Some("10.77.0.1:2377".parse().unwrap()),
        os: "linux".to_owned(),
        architecture: "x86_64".to_owned(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 25_276_502_016,
        engine: "embedded 0.1.0".to_owned(),
        version: "0.1.0".to_owned(),
        ..NodeStatus::default()
    }
}

fn service(store: &mut Store, id: ServiceId, spec: &str, index: u64) {
    let ports: Vec<PortConfig> = serde_json::from_value(
        serde_json::from_str::<Value>(spec).unwrap()["EndpointSpec"]["Ports"].clone(),
    )
    .unwrap_or_default();
    let object = ServiceObject {
        index,
        created: WallTime(1_795_398_702_500_000_000),
        updated: WallTime(1_795_398_702_500_000_000),
        spec: spec.to_owned(),
        previous_spec: (index > 1).then(|| spec.to_owned()),
        rolled_back: false,
        credentials: None,
        previous_credentials: None,
        update: None,
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: false,
        hold: None,
        ports,
    };
    put(store, Key::Service(id), &value::Value::Service(object));
}

fn slot(
    store: &mut Store,
    service: ServiceId,
    number: u32,
    node: Option<NodeId>,
    state: Option<TaskState>,
) {
    let id = TaskId(u128::from(number) + service.0 * 1_000_000);
    let task = SlotTask {
        id,
        node,
        desired: TaskState::Running,
        created: WallTime(1_795_398_703_000_000_000),
        index: 1,
        template: r#"{"ContainerSpec":{"Image":"lab/web:1","Init":false}}"#
            .to_owned()
            .into(),
        ports: store
            .service(service)
            .map(|service| service.ports.clone())
            .unwrap_or_default(),
        note: if node.is_none() {
            "no suitable node (1 node not ready)".to_owned()
        } else {
            String::new()
        },
        last_seen: None,
        generic: Default::default(),
    };
    let name = SlotName::Replica(number);
    put(
        store,
        Key::Slot(service, name),
        &value::Value::Slot(Slot::new(vec![task])),
    );
    if let (Some(node), Some(state)) = (node, state) {
        let report = TaskReport {
            service,
            slot: name,
            state,
            since: WallTime(1_795_398_704_000_000_000),
            message: "started".to_owned(),
            error: String::new(),
            container_id: "c".repeat(64),
            pid: 7,
            exit_code: None,
            address: None,
            networks: Default::default(),
            keeps_data: false,
            unnamed_volumes: None,
            startup: None,
            is_interrupted: false,
        };
        put(
            store,
            Key::TaskStatus(node, id),
            &value::Value::TaskReport(report),
        );
    }
}

impl FakeBackend {
    fn new() -> Self {
        let mut store = Store::new();
        let root = "-----BEGIN CERTIFICATE-----\n".to_owned();
        let first = ClusterObject::first(ClusterId(5), ME, root, vec![1], WallTime(1));
        let cluster = ClusterObject {
            index: 3,
            updated: WallTime(2),
            ..first
        };
        put(&mut store, Key::Cluster, &value::Value::Cluster(cluster));
        node(&mut store, ME, "n1", "manager");
        node(&mut store, OTHER, "n2", "worker");
        service(&mut store, WEB, SPEC, 1);
        slot(&mut store, WEB, 1, Some(ME), Some(TaskState::Running));
        slot(&mut store, WEB, 2, Some(OTHER), Some(TaskState::Running));
        slot(&mut store, WEB, 3, None, None);
        Self {
            store: Mutex::new(store),
            role: Role::Manager,
            in_cluster: true,
            other_state: NodeState::Ready,
            writes: Mutex::default(),
            rotations: Mutex::default(),
            lock: None,
            waiting_for: None,
            initialized: Mutex::default(),
            joined: Mutex::default(),
            restored: Mutex::default(),
            write_error: Mutex::default(),
            loaded: Mutex::default(),
            logs_read: Mutex::default(),
            peer_responses: Mutex::default(),
            peer_requests: Mutex::default(),
            engine: None,
            inventory: None,
            events: Arc::default(),
            reserved: AtomicU32::default(),
        }
    }

    fn state(&self, node: NodeId) -> NodeState {
        if node == OTHER {
            self.other_state
        } else {
            NodeState::Ready
        }
    }
}

fn line(text: &str, stream: LogStream) -> Result<LogLine, DriverError> {
    Ok(LogLine {
        stream,
        time: WallTime(0),
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    })
}

/// A fake node with its API served on a socket, and a client for it.
struct Server {
    fake: Arc<FakeBackend>,
    path: std::path::PathBuf,
    _dir: tempfile::TempDir,
}

impl Server {
    fn start(fake: FakeBackend) -> Self {
        Self::start_with(fake, Registry::default())
    }

    fn start_with(fake: FakeBackend, registry: Registry) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shoal.sock");
        let fake = Arc::new(fake);
        let router = router(fake.clone(), Arc::new(Metrics::new(registry)));
        tokio::spawn(
            UnixSocket::bind(&path, false)
                .unwrap()
                .serve(router, std::future::pending()),
        );
        Self {
            fake,
            path,
            _dir: dir,
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> (StatusCode, Bytes) {
        let (parts, body) = self.send_for_parts(method, path, body).await;
        (parts.status, body)
    }

    async fn send_for_parts(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> (axum::http::response::Parts, Bytes) {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "x");
        self.exchange(request.body(Body::from(body.into())).unwrap())
            .await
    }

    /// Sends a request with registry credentials.
    async fn send_with_auth(
        &self,
        auth: &str,
        method: Method,
        path: &str,
        body: &'static str,
    ) -> (StatusCode, Bytes) {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "x")
            .header("X-Registry-Auth", auth);
        let (parts, body) = self.exchange(request.body(Body::from(body)).unwrap()).await;
        (parts.status, body)
    }

    async fn exchange(&self, request: Request) -> (axum::http::response::Parts, Bytes) {
        let stream = UnixStream::connect(&self.path).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        let (parts, body) = sender.send_request(request).await.unwrap().into_parts();
        (parts, body.collect().await.unwrap().to_bytes())
    }

    async fn get(&self, path: &str) -> Value {
        let (status, body) = self.send(Method::GET, path, "").await;
        assert_eq!(status, StatusCode::OK, "{path}: {body:?}");
        serde_json::from_slice(&body).unwrap()
    }

    async fn expect_error(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> (u16, String) {
        let (status, body) = self.send(method, path, body).await;
        let message: Value = serde_json::from_slice(&body).unwrap();
        (
            status.as_u16(),
            message["message"].as_str().unwrap().to_owned(),
        )
    }
}

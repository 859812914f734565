//! Implements the API's backend with the event loop, the driver and the APIs of other nodes.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use shoal_api::snapshot::NodeState;
use shoal_api::snapshot::source::Source;
use shoal_api::{
    ApiError, DockerProxy, EventBus, LogLines, LogsBackend, ProxyBackend, Snapshot,
    SnapshotBackend, SnapshotQuery, SystemBackend,
};
use shoal_containers::driver::{Driver, DriverError, FailedCheck, LogQuery};
use shoal_containers::embedded::LazyStorage;
use shoal_containers::log_archive::LogArchive;
use shoal_control::core::Control;
use shoal_control::status::findings::Findings;
use shoal_protocol::docker_api::DiskSpace;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{NodeId, Now, TaskId, WallTime};
use tokio::sync::{oneshot, watch};

use super::command::{Command, LoopEnded, LoopHandle, MembershipError};
use super::node_state::{live_holder, node_state};
use super::peer_api::{call_peer, call_ready_peer};
use super::readiness::NotReadyReason;
use super::shells::Shells;

mod local;
mod shoal;
mod status;
mod swarm;

use status::{base_report, link_facts, with_cluster_checks};

/// The parts of the node that the API also needs outside a cluster.
pub struct Own {
    /// The node's status outside a cluster.
    pub status: NodeStatus,
    /// True while the node's keys are sealed on disk and have not been unlocked since startup.
    pub is_locked: Arc<AtomicBool>,
    /// What this node waits for before it takes part in its cluster.
    pub missing: NotReadyReason,
    /// True if this node may create a cluster by itself, with `bootstrap-expect`.
    pub may_found: bool,
    /// The node's images and volumes.
    pub storage: Arc<LazyStorage>,
    /// True if every worker may read the output of the node's tasks.
    pub is_output_open: bool,
    /// The setting `image-sharing`.
    pub shares_images: bool,
    /// The output of the node's removed tasks.
    pub log_archive: Arc<LogArchive>,
    /// The directory whose disk is reported.
    pub data_dir: PathBuf,
}

/// The backend of the API, for this node.
pub struct NodeBackend {
    event_loop: LoopHandle,
    own: Own,
    /// The engine that runs the node's containers; empty until the driver is chosen, which happens once.
    engine: Arc<OnceLock<Arc<DockerProxy>>>,
    events: Arc<EventBus>,
}

impl NodeBackend {
    /// Creates the backend of the node whose event loop is given.
    pub fn new(
        event_loop: LoopHandle,
        own: Own,
        engine: Arc<OnceLock<Arc<DockerProxy>>>,
        events: Arc<EventBus>,
    ) -> Self {
        Self {
            event_loop,
            own,
            engine,
            events,
        }
    }

    /// Runs a function on `Control`. Fails outside a cluster.
    async fn read_control<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Control, Now) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let result = self
            .event_loop
            .read_control(move |control, now| control.map(|control| read(control, now)))
            .await;
        result.map_err(ended)?.ok_or_else(ApiError::not_in_cluster)
    }

    async fn is_ready(&self, node: NodeId) -> bool {
        self.read_control(move |control, _| node_state(control, node) == NodeState::Ready)
            .await
            .unwrap_or(false)
    }

    async fn shells(&self) -> Result<Shells, ApiError> {
        Ok(self
            .event_loop
            .read_member(|member| Ok(member.shells()))
            .await?)
    }

    /// Returns the driver of the containers; `None` outside a cluster.
    async fn driver(&self) -> Option<Arc<dyn Driver>> {
        self.shells().await.ok().map(|shells| shells.driver)
    }

    /// Sends a command that changes this node's membership, and waits for the result.
    async fn change<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, MembershipError>>) -> Command,
    ) -> Result<T, ApiError> {
        self.event_loop
            .request(command)
            .await
            .map_err(ended)?
            .map_err(|error| membership_error(&error))
    }

    /// Returns the problems and notes that this node's disk, driver and transport report.
    fn shell_findings(&self, shells: &Shells) -> Findings {
        let store_failure = shells
            .disk
            .failure()
            .and_then(|failure| failure.warning(self.now()));
        let host_problem = shells
            .driver
            .host_problem()
            .map(|why| format!("no container can start on this node: {why}"));

        let mut findings = Findings::default();
        findings.local("store", store_failure);
        findings.local(
            "disk-space",
            self.disk_space().and_then(|disk| disk.warning("this node")),
        );
        findings.notes.extend(super::machine::ipv6_only_note());
        findings.local("slow-disk", shells.disk.metrics().slow_disk_warning());

        findings.local("driver", host_problem);
        findings.local("setup", shells.driver.setup_failure());
        findings.local("containers", shells.driver.damage_warnings());
        findings.notes.extend(shells.driver.limitations());
        findings.notes.extend(shells.return_path.limitation());

        // Only a node that may bootstrap a cluster by itself can have created a second one by mistake.
        if self.own.may_found {
            let caller = shells.transport.foreign_caller();
            findings.local("second-cluster", caller.map(second_cluster_warning));
        }
        findings
    }
}

fn no_volumes() -> ApiError {
    ApiError::unsupported("managing volumes with this node's driver")
}

pub(super) fn ended(error: LoopEnded) -> ApiError {
    ApiError::unavailable(error.to_string())
}

fn membership_error(error: &MembershipError) -> ApiError {
    match error {
        // Docker responds to these errors with status 503.
        MembershipError::Member
        | MembershipError::NotMember
        | MembershipError::Manager
        | MembershipError::Locked => ApiError::unavailable(error.to_string()),
        MembershipError::NotLocked => ApiError::new(StatusCode::CONFLICT, error.to_string()),
        MembershipError::WrongKey => ApiError::new(StatusCode::UNAUTHORIZED, error.to_string()),
        MembershipError::Invalid(text) => ApiError::invalid(text.clone()),
        MembershipError::Failed(text) => ApiError::internal(text.clone()),
    }
}

fn snapshot(control: &Control, query: &SnapshotQuery) -> Snapshot {
    let source = Source {
        store: control.store(),
        me: control.me(),
        role: control.role(),
        leader: live_holder(control, LeaseId::CATALOG).map(|(holder, _)| holder),
        rotating: control.is_rotation_under_way(),
        state: &|node| node_state(control, node),
    };
    source.snapshot(query)
}

impl SystemBackend for NodeBackend {
    fn node_status(&self) -> NodeStatus {
        self.own.status.clone()
    }

    fn is_locked(&self) -> bool {
        self.own.is_locked.load(Ordering::Relaxed)
    }

    fn waiting_for(&self) -> Option<String> {
        self.own.missing.get()
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        let space = rustix::fs::statvfs(&self.own.data_dir).ok()?;
        Some(DiskSpace {
            free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            total_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        })
    }

    fn events(&self) -> Arc<EventBus> {
        self.events.clone()
    }

    fn now(&self) -> WallTime {
        super::clock::now().wall
    }
}

/// Returns the warning for a seed that may have bootstrapped a cluster while the members of an earlier one were away.
fn second_cluster_warning(caller: std::net::IpAddr) -> String {
    format!(
        "a member of another cluster, at {caller}, keeps calling this node; if the seeds were reinstalled, there are \
         two clusters now: run 'shoal leave --force' on the nodes of the one that you do not want"
    )
}

#[async_trait]
impl SnapshotBackend for NodeBackend {
    async fn snapshot(&self, query: SnapshotQuery) -> Result<Snapshot, ApiError> {
        self.read_control(move |control, _| snapshot(control, &query))
            .await
    }

    async fn watch_changes(&self) -> Result<watch::Receiver<()>, ApiError> {
        Ok(self.shells().await?.changed.subscribe())
    }

    async fn status(&self) -> Result<StatusReport, ApiError> {
        let shells = self.shells().await?;
        let proxy = self
            .event_loop
            .read_member(|member| Ok(member.ingress.proxy_health()))
            .await?;
        let mut shell_findings = self.shell_findings(&shells);
        shell_findings.local("proxy", proxy.problem);
        shell_findings.notes.extend(proxy.notes);

        let certificate = *shells.certificate.borrow();
        let peers = shells.transport.peers();
        let link_findings = self
            .event_loop
            .read_member(|member| Ok(member.link_findings()))
            .await?;

        self.read_control(move |control, now| {
            let links = link_facts(control, peers, now);
            let report = base_report(control, &links, shell_findings, certificate, now);
            with_cluster_checks(control, report, link_findings, now)
        })
        .await
    }
}

#[async_trait]
impl ProxyBackend for NodeBackend {
    fn engine(&self) -> Option<Arc<DockerProxy>> {
        self.engine.get().cloned()
    }

    async fn forward(&self, node: NodeId, request: Request) -> Result<Response, ApiError> {
        let transport = self.shells().await?.transport;

        // A listing reports a node that it could not reach, and must not wait for it.
        if request.method().is_safe() {
            return call_peer(&transport, node, request).await;
        }
        call_ready_peer(&transport, node, request, || self.is_ready(node)).await
    }
}

#[async_trait]
impl LogsBackend for NodeBackend {
    async fn logs(&self, task: TaskId, query: LogQuery) -> Result<LogLines, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.logs(task, query).await
    }

    async fn failed_check(&self, task: TaskId) -> Option<FailedCheck> {
        let agent = self
            .event_loop
            .read_member(|member| Ok(member.agent.clone()));
        agent.await.ok()?.failed_check(task).await
    }

    fn log_archive(&self) -> Arc<LogArchive> {
        self.own.log_archive.clone()
    }

    fn workers_read_all_logs(&self) -> bool {
        self.own.is_output_open
    }
}

//! Implements the API's backend with the event loop, the driver and the APIs of other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use shoal_api::snapshot::NodeState;
use shoal_api::snapshot::source::Source;
use shoal_api::snapshot::status::{LeaseFacts, LinkFacts, NodeFacts, StatusFacts, with_findings};
use shoal_api::{
    AddressReservation, ApiError, ClusterUpdate, DockerProxy, EventBus, InitOptions, JoinOptions,
    LocalBackend, LogLines, LogsBackend, ProxyBackend, ShoalBackend, Snapshot, SnapshotBackend,
    SnapshotQuery, SwarmBackend, SystemBackend,
};
use shoal_containers::driver::container_manager::ContainerManager;
use shoal_containers::driver::exec::{ExecProcess, Program};
use shoal_containers::driver::inventory::Inventory;
use shoal_containers::driver::volumes::Volumes;
use shoal_containers::driver::{
    Driver, DriverError, FailedCheck, ImageInfo, LogQuery, Processes, RemovedImage,
};
use shoal_containers::embedded::LazyStorage;
use shoal_containers::log_archive::LogArchive;
use shoal_control::core::preview;
use shoal_control::core::volumes::with_facts;
use shoal_control::core::{Control, Event};
use shoal_control::membership::renewal::Validity;
use shoal_control::network::http;
use shoal_control::network::overlay::paths;
use shoal_control::scheduling::forecast::Scene;
use shoal_control::scheduling::releases;
use shoal_control::status::findings::Findings;
use shoal_control::storage::data;
use shoal_control::storage::images::spares::{Keepers, Spare, stand_in};
use shoal_control::storage::volumes::{PlannedPromotion, health, promotion};
use shoal_identity::{Backup, Purpose, UnlockKey};
use shoal_protocol::docker_api::{
    ContainerStats, DiskSpace, JoinTokens, KnownVolume, PeerLink, RebalanceStatus, ServiceStates,
    StackReleases, TaskReachability,
};
use shoal_protocol::http::{CheckRequest, CheckResult, HttpRoute, NodeRequests, RenewRequest};
use shoal_protocol::object::Sealed;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::spec::{Availability, ContainerSpec, ServiceSpec};
use shoal_protocol::status::StatusReport;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{NodeId, Now, ObjectId, ServiceId, TaskId, WallTime};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::Standby;
use tokio::io::AsyncRead;
use tokio::sync::{oneshot, watch};
use zeroize::Zeroizing;

use super::command::{Command, LoopEnded, LoopHandle, MembershipError};
use super::member::Member;
use super::node_state::{live_holder, node_state};
use super::peer_api::{call_peer, call_ready_peer};
use super::readiness::NotReadyReason;
use super::shells::Shells;
use crate::transport::PeerInfo;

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

fn link_facts(control: &Control, peers: Vec<PeerInfo>, now: Now) -> BTreeMap<NodeId, LinkFacts> {
    peers
        .into_iter()
        .map(|peer| {
            let facts = LinkFacts {
                address: peer.remote,
                round_trip: peer.round_trip,
                failure_timeout: control.nodes().failure_timeout(peer.node, now.time),
            };
            (peer.node, facts)
        })
        .collect()
}

/// Returns the status of the nodes, the leases and this node's certificate.
fn base_report(
    control: &Control,
    links: &BTreeMap<NodeId, LinkFacts>,
    Findings { problems, notes }: Findings,
    expires: WallTime,
    now: Now,
) -> StatusReport {
    let store = control.store();
    let lifetime = store.cluster().map_or(CERTIFICATE_DEFAULT, |cluster| {
        cluster.settings.certificate()
    });

    let leases = LeaseId::all().map(|lease| LeaseFacts {
        lease,
        holder: live_holder(control, lease),
        expires_in: control.leases().expires_in(lease, now.time),
    });
    let nodes = store.nodes().map(|(id, _, _)| NodeFacts {
        id,
        state: node_state(control, id),
        status: store.node_status(id).cloned(),
        digest: control.digest_of(id),
        link: links.get(&id).copied(),
    });
    let mut failures = control.findings().problems;
    failures.extend(problems);

    let facts = StatusFacts {
        cluster: store.cluster().map(|cluster| cluster.id),
        me: control.me(),
        quorum: control.has_quorum(now.time),
        voters: control.leases().voters().clone(),
        leases: leases.collect(),
        nodes: nodes.collect(),
        level: store.level(),
        quarantined: store.quarantined().len(),
        failures,
        notes,
        certificate: Validity { expires, lifetime },
        now: now.wall,
    };
    facts.report()
}

/// Completes a report with `findings` and the checks of services, keys, overlay paths, routes, standbys and releases.
fn with_cluster_checks(
    control: &Control,
    mut report: StatusReport,
    mut findings: Findings,
    now: Now,
) -> StatusReport {
    let store = control.store();
    let nodes = control.nodes();

    control.check_services(now, &mut findings);
    if let Some(message) = control.overdue_rotation(now.time) {
        findings.problem("key-rotation", message);
    }
    paths::notes::check(store, |node| nodes.reachability(node), &mut findings);

    report.routes = http::status::check(
        store,
        |node| nodes.reachability(node),
        control.cluster_time(now),
        &mut findings,
    );
    report.standbys = with_facts(store, nodes, now.time, |facts| {
        health::check(facts, now.wall, &mut findings)
    });
    report.releases = releases::notable(store, report.quorum, now.wall);
    with_findings(report, findings)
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
impl SwarmBackend for NodeBackend {
    async fn write(&self, write: Write) -> Result<Written, WriteError> {
        self.event_loop
            .call_member(|member, reply| member.write(write, reply))
            .await
    }

    async fn seal(&self, purpose: Purpose, data: Zeroizing<Vec<u8>>) -> Result<Sealed, WriteError> {
        self.event_loop
            .read_member(move |member| member.seal(purpose, &data))
            .await
    }

    async fn secret_has_digest(&self, id: ObjectId, digest: [u8; 32]) -> Result<bool, WriteError> {
        self.event_loop
            .read_member(move |member| member.secret_has_digest(id, digest))
            .await
    }

    async fn init(&self, options: InitOptions) -> Result<(), ApiError> {
        self.change(|reply| Command::Init { options, reply }).await
    }

    async fn join(&self, options: JoinOptions) -> Result<(), ApiError> {
        self.change(|reply| Command::Join { options, reply }).await
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        if !force {
            // A manager may only leave by force, but this one may be about to become a worker.
            super::membership::wait_for_demotion(&self.event_loop).await;
        }
        self.change(|reply| Command::Leave { force, reply }).await
    }

    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError> {
        // The key has 256 bits and cannot be guessed, so attempts are not limited.
        self.change(|reply| Command::Unlock { key, reply }).await
    }

    async fn unlock_key(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        Ok(self.event_loop.read_member(Member::unlock_key).await?)
    }

    async fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        Ok(self.event_loop.read_member(Member::tokens).await?)
    }

    async fn rotate(&self, what: ClusterUpdate, version: u64) -> Result<Written, WriteError> {
        self.event_loop
            .call_member(move |member, reply| member.rotate(&what, version, reply))
            .await
    }
}

#[async_trait]
impl LocalBackend for NodeBackend {
    async fn inventory(&self) -> Result<Arc<dyn Inventory>, ApiError> {
        let Some(driver) = self.driver().await else {
            return Ok(self.own.storage.get().await?);
        };
        driver
            .inventory()
            .ok_or_else(|| ApiError::unsupported("inspecting containers with this node's driver"))
    }

    async fn container_manager(&self) -> Result<Arc<dyn ContainerManager>, ApiError> {
        let driver = self.driver().await.ok_or_else(ApiError::not_in_cluster)?;
        driver
            .container_manager()
            .ok_or_else(|| ApiError::unsupported("managing containers with this node's driver"))
    }

    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        // A replication cycle freezes the writers of a volume, and no process can start in a frozen container.
        if let Ok(standby) = self.standby().await {
            standby.wait_for_thaw().await;
        }
        driver.execute(task, program).await
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.stats(task).await
    }

    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.processes(task, ps_args).await
    }

    async fn remove_container(&self, task: TaskId) -> Result<(), DriverError> {
        let driver = self.driver().await.ok_or(DriverError::NoSuchTask(task))?;
        driver.remove(task).await
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        match self.driver().await {
            Some(driver) => driver.images().await,
            None => Ok(self.own.storage.get().await?.images()),
        }
    }

    async fn load_image(
        &self,
        mut archive: Box<dyn AsyncRead + Send + Unpin>,
    ) -> Result<Vec<String>, DriverError> {
        match self.driver().await {
            Some(driver) => driver.load_image(archive.as_mut()).await,
            None => {
                let storage = self.own.storage.get().await?;
                storage.load_image(archive.as_mut()).await
            }
        }
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        match self.driver().await {
            Some(driver) => driver.remove_image(image, force).await,
            None => {
                let storage = self.own.storage.get().await?;
                storage.remove_image(image, force).await
            }
        }
    }

    async fn volumes(&self) -> Result<Arc<dyn Volumes>, ApiError> {
        match self.shells().await {
            Ok(shells) => Ok(shells.standby.ok_or_else(no_volumes)?),
            Err(_) => Ok(self.own.storage.get().await?),
        }
    }

    async fn reserve_addresses(
        &self,
        networks: BTreeSet<ObjectId>,
    ) -> Result<AddressReservation, ApiError> {
        super::standalone::reserve(&self.event_loop, self.shells().await?, networks).await
    }

    async fn release_addresses(&self, id: TaskId) {
        if let Ok(shells) = self.shells().await {
            // An empty set of networks cancels the reservation.
            let release = Event::Reserve {
                id,
                networks: BTreeSet::new(),
            };
            let _ = shells.events.send(release).await;
        }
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

#[async_trait]
impl ShoalBackend for NodeBackend {
    async fn check_route_secrets(&self, routes: &[HttpRoute]) -> Result<(), ApiError> {
        Ok(super::https::check_secrets(&self.event_loop, routes).await?)
    }

    async fn private_root(&self) -> Result<Option<String>, ApiError> {
        self.read_control(|control, _| {
            control
                .store()
                .private_root()
                .map(|root| root.chain.clone())
        })
        .await
    }

    async fn route_requests(
        &self,
        host: &str,
        after: Option<u64>,
    ) -> Result<NodeRequests, ApiError> {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        let requests = ingress.await?.route_requests(host, after).await;
        requests.map_err(ApiError::unavailable)
    }

    async fn lacks_quorum(&self) -> bool {
        let has_quorum = self.read_control(|control, now| control.has_quorum(now.time));
        matches!(has_quorum.await, Ok(false))
    }

    async fn refresh_http_metrics(&self) {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        if let Ok(ingress) = ingress.await {
            ingress.refresh_http_metrics().await;
        }
    }

    async fn check_route(&self, request: &CheckRequest) -> Result<Option<CheckResult>, ApiError> {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        Ok(ingress.await?.check_route(request).await)
    }

    async fn renew_certificates(&self, request: RenewRequest) -> Result<(), ApiError> {
        Ok(super::https::renew(&self.event_loop, &request).await?)
    }

    async fn recover(&self) -> Result<Vec<String>, ApiError> {
        self.change(|reply| Command::Recover { reply }).await
    }

    async fn rebalance_status(&self, service: ServiceId) -> Result<RebalanceStatus, ApiError> {
        self.read_control(move |control, _| control.rebalance_status(service))
            .await
    }

    async fn service_states(
        &self,
        stack: Option<String>,
        service: Option<ServiceId>,
    ) -> Result<ServiceStates, ApiError> {
        self.read_control(move |control, now| {
            let is_selected = |id, spec: &ServiceSpec| {
                service == Some(id) || stack.is_some() && spec.stack() == stack.as_deref()
            };
            control.service_states(is_selected, now.time)
        })
        .await
    }

    async fn stack_releases(&self, stack: String) -> Result<StackReleases, ApiError> {
        self.read_control(move |control, now| {
            releases::of_stack(control.store(), &stack, control.has_quorum(now.time))
        })
        .await
    }

    async fn backup(&self) -> Result<Backup, ApiError> {
        Ok(self.event_loop.read_member(Member::backup).await?)
    }

    async fn restore(
        &self,
        backup: Backup,
        availability: Availability,
        force: bool,
    ) -> Result<(), ApiError> {
        let backup = Box::new(backup);
        self.change(|reply| Command::Restore {
            backup,
            availability,
            force,
            reply,
        })
        .await
    }

    async fn plan_promotion(
        &self,
        request: promotion::Request,
    ) -> Result<PlannedPromotion, ApiError> {
        let planned = self.read_control(move |control, now| {
            with_facts(control.store(), control.nodes(), now.time, |facts| {
                promotion::by_request(facts, &request, now.wall)
            })
        });
        Ok(planned.await??)
    }

    async fn neighbours(&self) -> Result<Vec<NodeId>, ApiError> {
        self.read_control(|control, _| {
            let topology = control.nodes().topology();
            topology
                .members()
                .filter(|node| topology.are_linked(control.me(), *node))
                .collect()
        })
        .await
    }

    async fn scene(&self) -> Result<Scene, ApiError> {
        let read = self.event_loop.read_member(|member| {
            Ok(Scene {
                indirect: member.indirect_links(),
                ..member.control().scene(super::clock::now())
            })
        });
        Ok(read.await?)
    }

    async fn may_fetch_image(&self, node: NodeId, digest: String) -> Result<bool, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node))
                .may_fetch(node, &digest)
        })
        .await
    }

    async fn image_keepers(&self, service: ServiceId) -> Result<BTreeSet<NodeId>, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node)).of(service)
        })
        .await
    }

    async fn spares_kept_by(
        &self,
        node: NodeId,
        service: ServiceId,
    ) -> Result<Vec<ContainerSpec>, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node))
                .kept_by(node, service)
        })
        .await
    }

    async fn keep_image(&self, service: ServiceId, spec: &ServiceSpec) -> Result<(), ApiError> {
        let agent = self
            .event_loop
            .read_member(|member| Ok(member.agent.clone()))
            .await?;
        let spare = Spare {
            task: stand_in(service),
            container: spec.task_template.container_spec.clone(),
        };
        agent
            .keep_image(&spare)
            .await
            .map_err(|error| ApiError::unavailable(error.to_string()))
    }

    async fn unseal_credentials(
        &self,
        service: ServiceId,
        sealed: Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, ApiError> {
        let decrypted = self
            .event_loop
            .read_member(move |member| Ok(member.decrypt_credentials(service, &sealed)))
            .await?;
        decrypted.map_err(|error| ApiError::unavailable(error.to_string()))
    }

    async fn cluster_secret(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        Ok(self.event_loop.read_member(Member::cluster_secret).await?)
    }

    async fn data_warnings(
        &self,
        id: ServiceId,
        spec: ServiceSpec,
    ) -> Result<Vec<String>, ApiError> {
        self.read_control(move |control, _| preview::data_warnings(control.store(), (id, &spec)))
            .await
    }

    async fn image_volumes(&self) -> Result<BTreeMap<ServiceId, BTreeSet<String>>, ApiError> {
        self.read_control(|control, _| data::all_image_volumes(control.store()))
            .await
    }

    async fn known_volumes(&self) -> Result<Vec<KnownVolume>, ApiError> {
        self.read_control(|control, now| {
            with_facts(
                control.store(),
                control.nodes(),
                now.time,
                health::known_volumes,
            )
        })
        .await
    }

    async fn protected_volumes(&self, names: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
        self.read_control(move |control, _| {
            let usage = data::usage::Usage::new(control.store());
            names
                .into_iter()
                .filter(|name| usage.is_protected(control.me(), name))
                .collect()
        })
        .await
    }

    async fn standby(&self) -> Result<Arc<Standby>, ApiError> {
        self.shells().await?.standby.ok_or_else(no_volumes)
    }

    async fn send_test_alert(&self) -> Result<(), ApiError> {
        super::alert_endpoint::send_test(&self.event_loop, &self.node_status().hostname).await
    }

    async fn volume_moves(&self) -> Result<Arc<Moves>, ApiError> {
        self.shells().await?.moves.ok_or_else(no_volumes)
    }

    async fn links(&self) -> Result<Vec<PeerLink>, ApiError> {
        let overlay = self.shells().await?.overlay;
        let links = self
            .event_loop
            .read_member(|member| Ok(member.links.table.own()))
            .await?;

        Ok(links
            .into_iter()
            .map(|link| PeerLink {
                overlay: overlay.packet_path(link.id),
                ..link
            })
            .collect())
    }

    async fn check_networks(
        &self,
        service: Option<String>,
    ) -> Result<Vec<TaskReachability>, ApiError> {
        let shells = self.shells().await?;
        let reachability = shells.overlay.check_reachability(service).await;
        reachability.map_err(|error| {
            ApiError::unavailable(format!(
                "failed to check which tasks are reachable: {error}"
            ))
        })
    }
}

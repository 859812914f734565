//! Runs containers with Docker Engine.
//!
//! Containers are identified by their labels, so several nodes can share an engine and a restarted daemon finds the
//! containers of its node. The engine pulls missing images.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, InspectImageOptions, ListContainersOptionsBuilder,
    RemoveContainerOptionsBuilder,
};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, OFlags, statat};
use shoal_control::network::routes::EnginePorts;
use shoal_control::storage::images::{GcPolicy, Wanted};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::plan::{
    LABEL_CLUSTER, LABEL_NETWORKS, LABEL_NODE, LABEL_SERVICE, LABEL_SLOT, LABEL_TASK, networks,
};
use shoal_control::task::{ContainerPlan, FoundContainer, FoundState, Running};
use shoal_network::overlay::{Egress, Overlay};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::Mount;
use shoal_protocol::{ClusterId, NodeId, TaskId};
use tokio::io::AsyncRead;
use tokio::sync::OnceCell;

use crate::cdi;
use crate::disk_space;
use crate::driver::standalone::StandaloneContainers;
use crate::driver::volumes::Volumes;
use crate::driver::{
    Capacity, Driver, DriverError, Exit, HealthReport, ImageInfo, LogLine, LogQuery,
    MISSING_DEVICE, PullProgress, RemovedImage, remove_all,
};
use crate::driver::{image_volumes, secret_variables};

use self::egress::NodeBridge;
use self::engine_nat::EngineNat;
use self::errors::{bad_request, failed, is_port_conflict, message, status};
use self::inspect::{engine_pid, running};
use self::volumes::EngineVolumes;

mod await_attach;
mod create;
mod egress;
mod engine_nat;
mod errors;
mod find_program;
mod health;
mod image;
mod image_gc;
mod image_store;
mod inspect;
mod isolation;
mod logs;
pub mod network;
mod pid_namespace;
pub mod shutdown;
mod standalone;
mod stats;
mod volumes;

/// The default address of the engine.
pub const HOST_DEFAULT: &str = "unix:///var/run/docker.sock";

/// Timeout for a query.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for waiting, stopping and loading. These finish on their own, and their callers have their own timeouts.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_hours(7 * 24);

/// Maximum number of containers that are inspected concurrently while listing.
const INSPECT_CONCURRENCY: usize = 8;

/// Timeout and polling interval for a removal that another client has started.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Exit code of a process that was killed, for example by the OOM killer.
const KILLED_CODE: i32 = 137;

/// The exit codes of runc, `env` and shells when a program's interpreter cannot be executed, or refuses its option.
const EXEC_FAILURE_CODES: [i32; 4] = [1, 2, 127, 255];

/// Timeout for finding the cause of such an exit, after which the exit is reported without one.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of a node's Docker driver.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    /// Address of the engine: `unix://PATH`, `tcp://HOST:PORT` or `http://HOST:PORT`; `None` means [`HOST_DEFAULT`].
    pub host: Option<String>,
    /// The node whose containers these are.
    pub node: NodeId,
    /// The node's cluster; `None` means any.
    pub cluster: Option<ClusterId>,
    /// Host name of the node, for messages.
    pub hostname: String,
    /// Directory in which the node stores its address block.
    pub data_dir: PathBuf,
    /// The address range through which the host reaches containers in the cluster's networks. The node uses one /24 of
    /// it.
    pub container_pool: Subnet,
    /// The node's part of the cluster's networks.
    pub overlay: Overlay,
}

/// The driver for Docker Engine.
pub struct DockerDriver {
    config: DockerConfig,
    engine: String,
    /// The address on which the engine is told to open ports in host mode; `None` leaves that to its own setting.
    port_address: Option<Ipv4Addr>,
    nat: EngineNat,
    docker: Docker,
    /// The same client with [`LONG_REQUEST_TIMEOUT`].
    long_timeout: Docker,
    /// Container identifiers of known tasks. Others are looked up by label.
    containers: Mutex<BTreeMap<TaskId, String>>,
    /// The `/proc` directory of each running container's first process, if the engine is on this machine.
    processes: Mutex<BTreeMap<TaskId, File>>,
    /// Held while networks are created in the engine.
    network_lock: tokio::sync::Mutex<()>,
    /// Held while the record of shoal's own images is changed.
    image_lock: tokio::sync::Mutex<()>,
    node_bridge: OnceCell<NodeBridge>,
    volume_directory: OnceLock<PathBuf>,
    image_directory: OnceCell<PathBuf>,
}

impl DockerDriver {
    /// Connects to an engine and negotiates the version of its API.
    pub async fn connect(config: DockerConfig) -> Result<Self, DriverError> {
        let host = config.host.as_deref().unwrap_or(HOST_DEFAULT);
        let (docker, version) = negotiate(host)
            .await
            .map_err(|error| failed(&format!("failed to reach Docker Engine at {host}"), error))?;

        let version = version.split('+').next().unwrap_or_default(); // without Debian's suffix
        let long_timeout = docker.clone().with_timeout(LONG_REQUEST_TIMEOUT);
        let engine = format!("docker {version}");
        let port_address = network::port_address(&docker).await?;
        shutdown::record_owner(&config);
        Ok(Self {
            config,
            engine,
            port_address,
            nat: EngineNat::watch(),
            docker,
            long_timeout,
            volume_directory: OnceLock::new(),
            image_directory: OnceCell::new(),
            containers: Mutex::default(),
            processes: Mutex::default(),
            network_lock: tokio::sync::Mutex::default(),
            image_lock: tokio::sync::Mutex::default(),
            node_bridge: OnceCell::new(),
        })
    }

    /// Returns a directory on the disk that holds the engine's images.
    async fn image_directory(&self) -> Result<PathBuf, DriverError> {
        let found = self.image_directory.get_or_try_init(async || {
            let info = self.docker.info().await.map_err(engine_unreachable)?;
            Ok(image_store::directory(&info).await)
        });
        found.await.cloned()
    }

    fn container_ids(&self) -> MutexGuard<'_, BTreeMap<TaskId, String>> {
        self.containers.lock()
    }

    fn filters(&self, task: Option<TaskId>) -> HashMap<&'static str, Vec<String>> {
        let mut labels = vec![format!("{LABEL_NODE}={}", self.config.node)];
        if let Some(cluster) = self.config.cluster {
            labels.push(format!("{LABEL_CLUSTER}={cluster}"));
        }
        if let Some(task) = task {
            labels.push(format!("{LABEL_TASK}={task}"));
        }
        HashMap::from([("label", labels)])
    }

    async fn summaries(&self, task: Option<TaskId>) -> Result<Vec<ContainerSummary>, DriverError> {
        let options = ListContainersOptionsBuilder::new()
            .all(true)
            .filters(&self.filters(task))
            .build();
        self.docker
            .list_containers(Some(options))
            .await
            .map_err(|error| failed("failed to list containers", error))
    }

    async fn find(&self, task: TaskId) -> Result<Option<String>, DriverError> {
        let known = self.container_ids().get(&task).cloned();
        if known.is_some() {
            return Ok(known);
        }

        let summaries = self.summaries(Some(task)).await?;
        let id = summaries.into_iter().find_map(|summary| summary.id);
        if let Some(id) = &id {
            self.container_ids().insert(task, id.clone());
        }
        Ok(id)
    }

    async fn container(&self, task: TaskId) -> Result<String, DriverError> {
        self.find(task).await?.ok_or(DriverError::NoSuchTask(task))
    }

    /// Converts the error of a call for a task's container.
    fn task_error(&self, task: TaskId, what: &str, error: Error) -> DriverError {
        if status(&error) == Some(404) {
            self.container_ids().remove(&task);
            return DriverError::NoSuchTask(task);
        }
        failed(what, error)
    }

    async fn inspect(
        &self,
        task: TaskId,
        id: &str,
    ) -> Result<ContainerInspectResponse, DriverError> {
        let inspected = self.docker.inspect_container(id, None).await;
        inspected.map_err(|error| self.task_error(task, "failed to inspect container", error))
    }

    /// Refuses a plan that this engine cannot run as specified.
    async fn check_plan(&self, plan: &ContainerPlan) -> Result<(), DriverError> {
        self.check_health_plan(plan)?;
        volumes::check_options(&self.docker, plan).await?;

        let version = self.docker.client_version();
        create::check_mounts(plan, (version.major_version, version.minor_version))?;

        let engine_version = self.engine.trim_start_matches("docker ");
        if plan.has_only_internal_networks() && create::breaks_internal_dns(engine_version) {
            return Err(DriverError::Refused(format!(
                "{} cannot resolve names for tasks that are only in internal networks; upgrade it to 26.1.3 or later",
                self.engine
            )));
        }
        Ok(())
    }

    /// Creates a task's container, or finds the one that an earlier call created. Returns its ID.
    async fn create_or_find(
        &self,
        plan: &ContainerPlan,
        egress: Option<&Egress>,
    ) -> Result<String, DriverError> {
        let resolved =
            secret_variables::resolve_outside(plan).map_err(|error| DriverError::Failed {
                what: "failed to read a variable from its secret".to_owned(),
                source: error.into(),
            })?;
        let error = match self.create(&resolved, egress).await {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };

        match status(&error) {
            Some(404) if !self.has_image(&plan.spec.image).await? => {
                Err(DriverError::NoSuchImage {
                    image: plan.spec.image.clone(),
                    node: self.config.hostname.clone(),
                })
            }
            Some(400) => Err(bad_request(message(error))),
            // An earlier call was cancelled, but the engine completed it.
            Some(409) => match self.find(plan.task).await? {
                Some(id) => {
                    tracing::debug!(task = %plan.task, "reusing the container that an earlier attempt created");
                    Ok(id)
                }
                None => Err(failed("failed to create container", error)),
            },
            Some(_) | None => Err(failed("failed to create container", error)),
        }
    }

    async fn create(&self, plan: &ContainerPlan, egress: Option<&Egress>) -> Result<String, Error> {
        let options = CreateContainerOptionsBuilder::new()
            .name(&plan.name)
            .build();

        let mut plan = plan.clone();
        // Without explicit mounts, the engine would create anonymous volumes.
        if image_volumes::are_kept(&plan) {
            let image = self
                .docker
                .inspect_image(&plan.spec.image, None::<InspectImageOptions>)
                .await?;
            let declared = image.config.and_then(|config| config.volumes);
            let kept = image_volumes::mounts(&plan, declared.into_iter().flatten());
            plan.spec.mounts.extend(kept);
        }
        plan.choose_hostname();

        let leaves_bridge = plan.is_isolated || egress.is_some();
        let mut body = create::body(&plan, leaves_bridge, self.port_address);
        body.labels
            .get_or_insert_default()
            .extend(egress.map(egress::label));
        Ok(self.docker.create_container(Some(options), body).await?.id)
    }

    async fn describe_container(
        &self,
        summary: ContainerSummary,
    ) -> Result<Option<FoundContainer>, DriverError> {
        let labels = summary.labels.unwrap_or_default();
        let ids = (
            label(&labels, LABEL_TASK).parse(),
            label(&labels, LABEL_SERVICE).parse(),
            slot(label(&labels, LABEL_SLOT)),
            summary.id,
        );
        let (Ok(task), Ok(service), Some(slot), Some(id)) = ids else {
            tracing::warn!(names = ?summary.names, "failed to read the labels of a container of this node");
            return Ok(None);
        };
        self.container_ids().insert(task, id.clone());

        let is_created = matches!(summary.state, Some(ContainerSummaryStateEnum::CREATED));
        let state = if is_created {
            FoundState::Created
        } else {
            let inspected = match self.inspect(task, &id).await {
                Ok(inspected) => inspected,
                Err(DriverError::NoSuchTask(_)) => return Ok(None), // removed meanwhile
                Err(error) => return Err(error),
            };
            self.found_state(task, &id, &inspected).await
        };

        Ok(Some(FoundContainer {
            task,
            service,
            slot,
            state,
            networks: networks(label(&labels, LABEL_NETWORKS)),
        }))
    }

    /// Returns the state of a container that has been started, and adopts the container if it is running.
    async fn found_state(
        &self,
        task: TaskId,
        id: &str,
        inspected: &ContainerInspectResponse,
    ) -> FoundState {
        let state = inspected.state.as_ref();
        if state.and_then(|state| state.running) == Some(true) {
            return FoundState::Running(self.adopt(task, id, inspected).await);
        }

        let code = state.and_then(|state| state.exit_code).unwrap_or_default();
        shutdown::exited(&self.config.data_dir, id, exit_code(code))
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<TaskId, File>> {
        self.processes.lock()
    }

    /// Connects a running container to the router, and opens its first process to detect its exit without the engine.
    async fn adopt(&self, task: TaskId, id: &str, inspected: &ContainerInspectResponse) -> Running {
        let mut pid = engine_pid(inspected);
        let flags = OFlags::PATH | OFlags::DIRECTORY;
        match self.open_in_engine(&format!("/proc/{pid}"), flags).await {
            Ok(process) => {
                match pid_namespace::node_pid(&process, pid) {
                    Some(node_pid) => pid = node_pid,
                    None => {
                        tracing::debug!(%task, pid, "using the engine's ID of a process that this node does not see")
                    }
                }
                self.processes().insert(task, process);
            }
            Err(error) => {
                tracing::debug!(%task, %error, "failed to open the process of a container")
            }
        }

        let running = running(id, pid, inspected);
        self.connect_directly(task, inspected).await;
        running
    }

    /// Returns a container's exit status. Adds an explanation for an OOM kill, which the exit code does not reveal.
    async fn describe_exit(&self, task: TaskId, id: &str, code: i32, error: String) -> Exit {
        let mut exit = Exit { code, error };
        if code == KILLED_CODE && exit.error.is_empty() {
            let inspected = self.inspect(task, id).await.ok();
            let state = inspected.and_then(|inspected| inspected.state);
            if state.and_then(|state| state.oom_killed) == Some(true) {
                exit.error = "it ran out of memory".to_owned();
            }
        }
        if EXEC_FAILURE_CODES.contains(&code) && exit.error.is_empty() {
            let cause = tokio::time::timeout(DIAGNOSIS_TIMEOUT, self.interpreter_failure(task, id));
            exit.error = cause.await.ok().flatten().unwrap_or_default();
        }
        exit
    }
}

#[async_trait]
impl Driver for DockerDriver {
    fn engine(&self) -> String {
        self.engine.clone()
    }

    fn engine_ports(&self) -> EnginePorts {
        match self.port_address {
            Some(_) => EnginePorts::Ipv4,
            None => EnginePorts::All,
        }
    }

    fn volumes(&self) -> Option<Arc<dyn Volumes>> {
        Some(Arc::new(EngineVolumes(self.docker.clone())))
    }

    fn setup_failure(&self) -> Option<String> {
        let of_bridge = || self.node_bridge.get()?.network.setup_failure();
        self.nat.problem().or_else(of_bridge)
    }

    fn limitations(&self) -> Vec<String> {
        let Some(bridge) = self.node_bridge.get() else {
            return Vec::new();
        };
        Vec::from_iter(bridge.network.egress_problem())
    }

    async fn close(&self) -> Result<(), DriverError> {
        // Every step runs even if an earlier one failed, so that as little as possible is left on this machine.
        let removed = remove_all(self).await.and(self.remove_node_bridge().await);
        let disconnected = self.disconnect_standalone().await;
        let closed = self
            .config
            .overlay
            .close()
            .await
            .map_err(|error| DriverError::Failed {
                what: "failed to remove the cluster's networks".to_owned(),
                source: error.into(),
            });
        let networks_removed = self.remove_networks().await;
        shutdown::forget_owner(&self.config.data_dir);

        removed.and(disconnected).and(closed).and(networks_removed)
    }

    async fn check(&self) -> Result<PathBuf, DriverError> {
        self.docker.ping().await.map_err(engine_unreachable)?;
        if let Some(directory) = self.volume_directory.get() {
            return Ok(directory.clone());
        }

        let info = self.docker.info().await.map_err(engine_unreachable)?;
        let directory = PathBuf::from(info.docker_root_dir.unwrap_or_default()).join("volumes");
        Ok(self.volume_directory.get_or_init(|| directory).clone())
    }

    async fn capacity(&self) -> Result<Capacity, DriverError> {
        let info = self
            .docker
            .info()
            .await
            .map_err(|error| failed("failed to read the engine's resources", error))?;

        Ok(Capacity {
            nano_cpus: unsigned_or_zero(info.ncpu) * 1_000_000_000,
            memory_bytes: unsigned_or_zero(info.mem_total),
        })
    }

    async fn has_image(&self, image: &str) -> Result<bool, DriverError> {
        image::exists(&self.docker, image).await
    }

    async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        disk_space::for_pull(&self.image_directory().await?, || {
            self.pull_and_record(image, auth, arrived)
        })
        .await
    }

    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, DriverError> {
        if let Some(id) = self.find(plan.task).await? {
            if plan.attachments.is_empty() {
                return Ok(id);
            }

            // A daemon that was killed may have connected the container to only some of its networks.
            tracing::debug!(task = %plan.task, "recreating a container whose networks may be incomplete");
            self.remove(plan.task).await?;
        }
        self.check_plan(plan).await?;

        let networks = self.ensure_networks(plan).await?;
        let egress = self.allocate_egress(plan, &networks).await?;
        let id = self.create_or_find(plan, egress.as_ref()).await?;
        self.container_ids().insert(plan.task, id.clone());

        if let Err(error) = self.attach(plan, &id, &networks, egress).await {
            // Otherwise the next attempt would treat the container as complete.
            self.remove(plan.task).await?;
            return Err(error);
        }
        Ok(id)
    }

    async fn find_program(&self, task: TaskId, volumes: &[Mount]) -> Result<(), DriverError> {
        self.check_program_exists(task, volumes).await
    }

    async fn start(&self, task: TaskId) -> Result<Running, DriverError> {
        let id = self.container(task).await?;
        await_attach::await_client(&self.long_timeout, &id, &self.inspect(task, &id).await?).await;

        if let Err(error) = self.docker.start_container(&id, None).await {
            return Err(match status(&error) {
                Some(_) if error.to_string().contains(MISSING_DEVICE) => {
                    DriverError::Refused(message(error))
                }
                Some(400) => DriverError::Invalid(message(error)),
                Some(_) if is_port_conflict(&error) => DriverError::Refused(message(error)),
                Some(_) | None => self.task_error(task, "failed to start container", error),
            });
        }

        let inspected = self.inspect(task, &id).await?;
        Ok(self.adopt(task, &id, &inspected).await)
    }

    async fn wait(&self, task: TaskId) -> Result<Exit, DriverError> {
        let id = self.container(task).await?;
        let mut exits = Box::pin(self.long_timeout.wait_container(&id, None));

        match exits.next().await {
            Some(Ok(exit)) => {
                let error = exit
                    .error
                    .and_then(|error| error.message)
                    .unwrap_or_default();
                let code = exit_code(exit.status_code);
                Ok(self.describe_exit(task, &id, code, error).await)
            }
            Some(Err(Error::DockerContainerWaitError { error, code })) => {
                Ok(self.describe_exit(task, &id, exit_code(code), error).await)
            }
            Some(Err(error)) => Err(self.task_error(task, "failed to wait for container", error)),
            None => Err(DriverError::Failed {
                what: "failed to wait for container".to_owned(),
                source: "the engine closed the connection".into(),
            }),
        }
    }

    async fn cdi_directories(&self) -> Result<Vec<PathBuf>, DriverError> {
        let info = self.docker.info().await.map_err(engine_unreachable)?;
        let directories =
            Vec::from_iter(info.cdi_spec_dirs.into_iter().flatten().map(PathBuf::from));
        if directories.is_empty()
            && !cdi::Registry::read(&cdi::DIRECTORIES.map(PathBuf::from)).is_empty()
        {
            tracing::warn!(
                "this machine has CDI files, but {} does not read them; upgrade it to 28.2 or later, and restart shoald",
                self.engine
            );
        }
        Ok(directories)
    }

    fn has_exited(&self, task: TaskId) -> bool {
        // The open directory is empty once its process is gone, even if the PID is reused.
        self.processes()
            .get(&task)
            .is_some_and(|process| statat(process, "stat", AtFlags::empty()).is_err())
    }

    async fn health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError> {
        self.next_health(task, known).await
    }

    async fn stop(&self, task: TaskId) -> Result<(), DriverError> {
        let id = self.container(task).await?;
        // The engine uses the stop signal and grace period that the container was created with.
        let stopped = self.long_timeout.stop_container(&id, None).await;
        stopped
            .map(drop)
            .map_err(|error| self.task_error(task, "failed to stop container", error))
    }

    async fn remove(&self, task: TaskId) -> Result<(), DriverError> {
        let Some(id) = self.find(task).await? else {
            return Ok(());
        };

        let options = RemoveContainerOptionsBuilder::new()
            .force(true)
            .v(true)
            .build();
        if let Err(error) = self.docker.remove_container(&id, Some(options)).await {
            match status(&error) {
                Some(404) => {}
                Some(409) => self.wait_for_removal(task, &id).await?, // already in progress
                Some(_) | None => return Err(failed("failed to remove container", error)),
            }
        }

        self.container_ids().remove(&task);
        self.processes().remove(&task);
        if let Some(node_bridge) = self.node_bridge.get() {
            node_bridge.release(task);
        }
        Ok(())
    }

    async fn list(&self) -> Result<Vec<FoundContainer>, DriverError> {
        let summaries = self.summaries(None).await?;
        let found: Vec<Option<FoundContainer>> = stream::iter(summaries)
            .map(|summary| self.describe_container(summary))
            .buffer_unordered(INSPECT_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(found.into_iter().flatten().collect())
    }

    async fn logs(
        &self,
        task: TaskId,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine, DriverError>>, DriverError> {
        let id = self.container(task).await?;
        self.inspect(task, &id).await?; // a missing container is an error of the call, not of the stream
        Ok(logs::lines(self.docker.clone(), id, query))
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        stats::sample(&self.docker, &self.container(task).await?).await
    }

    async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        let directory = self.image_directory().await?;
        let mut archive = disk_space::for_archive(&directory, archive);
        let loaded = image::load(&self.long_timeout, &mut archive).await;

        disk_space::after_new_image(&directory, loaded.as_ref().err()).await;
        loaded
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        image::list(&self.docker).await
    }

    async fn remove_unused_images(
        &self,
        wanted: &Wanted,
        policy: GcPolicy,
    ) -> Result<(), DriverError> {
        self.collect_garbage(wanted, policy).await
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        image::remove(&self.docker, image, force, &self.config.hostname).await
    }

    fn standalone(self: Arc<Self>) -> Option<Arc<dyn StandaloneContainers>> {
        Some(self)
    }
}

impl DockerDriver {
    /// Waits until a removal in progress is finished.
    async fn wait_for_removal(&self, task: TaskId, id: &str) -> Result<(), DriverError> {
        let gone = async {
            loop {
                match self.inspect(task, id).await {
                    Ok(_) => tokio::time::sleep(REMOVAL_POLL_INTERVAL).await,
                    Err(DriverError::NoSuchTask(_)) => return Ok(()),
                    Err(error) => return Err(error),
                }
            }
        };

        match tokio::time::timeout(REMOVAL_TIMEOUT, gone).await {
            Ok(result) => result,
            Err(elapsed) => Err(DriverError::Failed {
                what: "failed to remove container".to_owned(),
                source: elapsed.into(),
            }),
        }
    }
}

/// Connects to the engine at `host` and negotiates the API version. Returns the client and the engine's version.
async fn negotiate(host: &str) -> Result<(Docker, String), Error> {
    let docker = Docker::connect_with_host(host)?.with_timeout(REQUEST_TIMEOUT);
    let docker = docker.negotiate_version().await?;
    let version = docker.version().await?.version.unwrap_or_default();
    Ok((docker, version))
}

fn engine_unreachable(error: Error) -> DriverError {
    failed("failed to reach Docker Engine", error)
}

/// Returns the value of a label, or an empty string if it is not set.
fn label<'a>(labels: &'a HashMap<String, String>, key: &str) -> &'a str {
    labels.get(key).map(String::as_str).unwrap_or_default()
}

/// Converts a count from the engine. A missing or negative one becomes 0.
fn unsigned_or_zero(count: Option<i64>) -> u64 {
    count
        .and_then(|count| u64::try_from(count).ok())
        .unwrap_or_default()
}

fn slot(text: &str) -> Option<SlotName> {
    text.parse()
        .map(SlotName::Replica)
        .or_else(|_| text.parse().map(SlotName::Node))
        .ok()
}

fn exit_code(code: i64) -> i32 {
    i32::try_from(code).unwrap_or(KILLED_CODE)
}

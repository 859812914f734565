//! The embedded driver: runs OCI containers with libcontainer, so that a node needs no Docker Engine.
//!
//! Each container has a supervisor (see [`supervisor`]) that outlives the daemon. The state of a
//! container is in its directory (see [`bundle`]), where a restarted daemon finds it again. The driver prepares
//! directories, starts supervisors, connects containers to their networks, signals them and cleans up.
//!
//! Ports in host mode are not opened here. The daemon's ingress listens on them, as on all published ports, and
//! connects to the container with the client's address as the source.
//!
//! Differences from Docker Engine: 32-bit programs do not run, and an image's volumes are directories of the container.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use shoal_control::network::routes::EnginePorts;
use shoal_control::storage::images::{GcPolicy, Wanted};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::{ContainerPlan, FoundContainer, FoundState, Running};
use shoal_protocol::TaskId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::spec::Mount;
use tokio::io::AsyncRead;
use tokio::sync::OnceCell;

use self::bundle::{Bundle, BundleDir, ProcessState};
pub use self::config::EmbeddedConfig;
use self::container::lifecycle::{
    self, PendingDeletes, RunState, read_state, remove_container, run_state,
};
use self::container::{health, logs, write_limit};
use self::error::{blocking, failed};
use self::network::ipam::AddressPool;
use self::network::{Network, dns};
use self::prepare::confinement::Confinement;
use self::prepare::{resolve, settings};
use self::process::sealed_exe::SealedExe;
use self::standalone::StandaloneStore;
pub use self::storage::{LazyStorage, Storage};
use self::supervisor::host_check;
use self::supervisor::preflight::check_program;
use crate::driver::container_manager::ContainerManager;
use crate::driver::exec::{ExecProcess, Program};
use crate::driver::inventory::Inventory;
use crate::driver::standalone::StandaloneContainers;
use crate::driver::volumes::Volumes;
use crate::driver::{
    Capacity, Driver, DriverError, Exit, HealthReport, ImageInfo, LogLine, LogQuery, Processes,
    PullProgress, RemovedImage, remove_all,
};

pub mod bundle;
pub mod cgroup;
mod config;
pub(crate) mod container;
mod error;
pub(crate) mod network;
mod prepare;
pub mod process;
mod recovery;
pub mod shutdown;
mod standalone;
mod storage;
pub mod supervisor;
pub mod volumes;

/// Error text for a container whose health cannot be read.
const HEALTH_READ_FAILED: &str = "failed to read the container's health";

/// The driver that runs containers without Docker Engine. See the [module documentation](self).
pub struct EmbeddedDriver {
    config: EmbeddedConfig,
    storage: Arc<Storage>,
    network: Arc<Network>,
    addresses: Mutex<AddressPool>,
    pending_deletes: PendingDeletes,
    confinement: Confinement,
    /// The reason why no container can start on this host, if there is one.
    host_problem: Option<String>,
    /// The copy of `shoald` from which supervisors run. It is created on first use.
    sealed_exe: OnceCell<SealedExe>,
    standalone: StandaloneStore,
}

impl EmbeddedDriver {
    /// Opens the node's storage and then the driver.
    pub async fn open_with_new_storage(config: EmbeddedConfig) -> Result<Self, DriverError> {
        let storage = Storage::open(
            &config.data_dir,
            &config.hostname,
            config.registries.clone(),
        )?;
        Self::open(config, Arc::new(storage)).await
    }

    /// Opens the driver: finds the existing containers, removes what a crash left incomplete, and creates the node's
    /// bridge.
    pub async fn open(
        mut config: EmbeddedConfig,
        storage: Arc<Storage>,
    ) -> Result<Self, DriverError> {
        config.data_dir.clone_from(&storage.data_dir);
        let containers = storage.containers.clone();

        let network = Network::open(&config.data_dir, config.node, config.container_pool)
            .await
            .map_err(failed("failed to create the containers' network"))?;
        let network = Arc::new(network);
        Network::spawn_rule_repair(&network);

        let pending_deletes = PendingDeletes::default();
        recovery::recover(&containers, &config, &network, &pending_deletes).await?;
        let standalone = StandaloneStore::open(&config, &containers).await?;

        let mut bundles = bundle::list(&containers).map_err(failed("failed to list containers"))?;
        // A standalone container has an address only while it runs.
        bundles.retain(|(_, bundle)| {
            bundle.standalone.is_none() || standalone.is_running(bundle.plan.task)
        });
        adopt_running(&bundles, &network, &config).await;
        let addresses = bundles.iter().map(|(_, bundle)| bundle.address).collect();
        let addresses = Mutex::new(AddressPool::new(network.subnet(), addresses));

        let data_dir = config.data_dir.clone();
        let host_problem =
            tokio::task::spawn_blocking(move || host_check::find_problem(&data_dir, "trial"))
                .await
                .map_err(failed(
                    "failed to check whether this host can run containers",
                ))?;
        if let Some(host_problem) = &host_problem {
            tracing::error!("no container can start on this node: {host_problem}");
        }
        for warning in cgroup::missing_controller_warnings() {
            tracing::warn!("{warning}");
        }

        let confinement = Confinement::load(&config.data_dir, config.processes).await;
        Ok(Self {
            config,
            storage,
            network,
            addresses,
            pending_deletes,
            confinement,
            host_problem,
            sealed_exe: OnceCell::new(),
            standalone,
        })
    }

    fn bundle(&self, task: TaskId) -> Result<(BundleDir, Bundle), DriverError> {
        self.storage.bundle(task)
    }

    fn allocate_address(&self) -> Result<Ipv4Addr, DriverError> {
        let address = self.addresses.lock().allocate();
        address.ok_or_else(|| {
            DriverError::Refused(format!(
                "no free address for a container in {}",
                self.network.subnet()
            ))
        })
    }

    fn release_address(&self, address: Ipv4Addr) {
        self.addresses.lock().release(address);
    }

    /// Checks that this node can run a container, and combines its plan with its image.
    fn resolve(&self, plan: &ContainerPlan) -> Result<Bundle, DriverError> {
        if let Some(host_problem) = &self.host_problem {
            return Err(DriverError::Refused(host_problem.clone()));
        }
        volumes::check(plan)?;
        settings::check(plan)?;

        let image = self
            .storage
            .images
            .find(&plan.spec.image)
            .map_err(|error| self.storage.image_error(error))?;
        let bundle = resolve::resolve(plan, &image, &self.config, self.network.subnet())?;
        Ok(self.confinement.apply(bundle))
    }

    /// Returns the sealed copy of `shoald`, from which supervisors and exec helpers run.
    async fn sealed_exe(&self) -> Result<&SealedExe, DriverError> {
        self.sealed_exe
            .get_or_try_init(|| self.create_sealed_exe())
            .await
    }

    async fn create_sealed_exe(&self) -> Result<SealedExe, DriverError> {
        let binary = self.config.supervisor_exe.clone();
        let containers = self.storage.containers.clone();
        blocking(
            "failed to create a sealed copy of shoald in memory",
            move || SealedExe::copy_of(&binary, lifecycle::supervisors(&containers)?),
        )
        .await
    }
}

#[async_trait]
impl Driver for EmbeddedDriver {
    fn engine(&self) -> String {
        concat!("embedded ", env!("CARGO_PKG_VERSION")).to_owned()
    }

    fn engine_ports(&self) -> EnginePorts {
        EnginePorts::None
    }

    fn inventory(self: Arc<Self>) -> Option<Arc<dyn Inventory>> {
        Some(self.storage.clone())
    }

    fn volumes(&self) -> Option<Arc<dyn Volumes>> {
        Some(self.storage.clone())
    }

    fn container_manager(self: Arc<Self>) -> Option<Arc<dyn ContainerManager>> {
        Some(self)
    }

    fn standalone(self: Arc<Self>) -> Option<Arc<dyn StandaloneContainers>> {
        Some(self)
    }

    fn host_problem(&self) -> Option<String> {
        self.host_problem.clone()
    }

    fn damage_warnings(&self) -> Vec<String> {
        recovery::damage_warnings(&self.config.data_dir)
    }

    fn setup_failure(&self) -> Option<String> {
        self.network.setup_failure()
    }

    fn limitations(&self) -> Vec<String> {
        let mut warnings = cgroup::missing_controller_warnings();
        warnings.extend(self.network.egress_problem());
        warnings.extend(self.config.overlay.collision());
        warnings.extend(crate::cdi::Registry::read(&self.config.cdi_directories).problems);
        warnings
    }

    async fn cdi_directories(&self) -> Result<Vec<PathBuf>, DriverError> {
        Ok(self.config.cdi_directories.clone())
    }

    async fn close(&self) -> Result<(), DriverError> {
        // All steps run even if one fails, so that as little as possible is left on the host.
        let containers = self.standalone.close().await.and(remove_all(self).await);
        let network = self
            .network
            .remove()
            .await
            .map_err(failed("failed to remove the containers' network"));
        let overlay = self
            .config
            .overlay
            .close()
            .await
            .map_err(failed("failed to remove the cluster's networks"));
        let groups = cgroup::remove_node_groups(self.config.node)
            .map_err(failed("failed to remove cgroups"));

        containers.and(network).and(overlay).and(groups)
    }

    async fn check(&self) -> Result<PathBuf, DriverError> {
        self.config.limit_memory();
        match &self.host_problem {
            Some(problem) => Err(DriverError::Refused(problem.clone())),
            None => Ok(self.config.data_dir.join(volumes::DIRECTORY)),
        }
    }

    fn reserved_memory_bytes(&self) -> Option<u64> {
        self.config.memory_reserve().ok()
    }

    async fn capacity(&self) -> Result<Capacity, DriverError> {
        Capacity::of_host().map_err(failed("failed to count CPUs"))
    }

    async fn has_image(&self, image: &str) -> Result<bool, DriverError> {
        Ok(self.storage.has_for_task(image))
    }

    async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        self.storage.pull_image(image, auth, arrived).await
    }

    async fn pull_from_peers(&self, pin: &str, tag: Option<&str>, arrived: &PullProgress) -> bool {
        self.storage.pull_from_peers(pin, tag, arrived).await
    }

    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, DriverError> {
        let _guard = self.storage.usage_lock.lock().await;
        match self.bundle(plan.task) {
            Ok((_, bundle)) => return Ok(bundle.container_id),
            Err(DriverError::NoSuchTask(_)) => {}
            Err(error) => return Err(error),
        }

        let resolved = self.resolve(plan)?;
        let bundle = Bundle {
            address: self.allocate_address()?,
            ..resolved
        };
        if let Err(error) = bundle::store(&self.storage.containers, &bundle) {
            self.release_address(bundle.address);
            return Err(failed("failed to create container")(error).or_full(&self.config.data_dir));
        }
        Ok(bundle.container_id)
    }

    async fn find_program(&self, task: TaskId, volumes: &[Mount]) -> Result<(), DriverError> {
        let (directory, mut bundle) = self.bundle(task)?;
        bundle.plan.spec.mounts.extend_from_slice(volumes);
        bundle.volumes = volumes::resolve(
            &bundle.plan.spec.mounts,
            &self.config.data_dir,
            &directory.0,
        );

        let what = "failed to look for the program";
        let found = tokio::task::spawn_blocking(move || check_program(&directory, &bundle))
            .await
            .map_err(failed(what))?;
        match found {
            Ok(()) => Ok(()),
            Err(error) if error.is_invalid() => Err(DriverError::invalid(
                error.exec_failure(),
                error.to_string(),
            )),
            Err(error) => Err(failed(what)(error)),
        }
    }

    async fn start(&self, task: TaskId) -> Result<Running, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        match run_state(&directory)? {
            RunState::Created => {}
            RunState::Running(state) => return running(&directory, &bundle, &state),
            RunState::Exited(_) => {
                return Err(DriverError::Invalid(
                    "the container has already exited".to_owned(),
                ));
            }
        }
        if !Subnet::new(bundle.address, bundle.prefix).is_within(self.network.subnet()) {
            return Err(DriverError::Refused(
                "the node's container addresses changed since the task was prepared".to_owned(),
            ));
        }

        self.supervise(&directory, &bundle, Vec::new()).await?;

        let state = directory
            .state()
            .map_err(failed("failed to read the container's state"))?
            .ok_or_else(|| DriverError::NoSuchTask(task))?;
        running(&directory, &bundle, &state)
    }

    async fn wait(&self, task: TaskId) -> Result<Exit, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let limit = self.config.write_limit_bytes;

        loop {
            match run_state(&directory)? {
                RunState::Exited(exit) => {
                    return Ok(Exit {
                        code: exit.code,
                        error: exit.error,
                    });
                }
                RunState::Created => {
                    return Err(DriverError::Invalid(
                        "the container was never started".to_owned(),
                    ));
                }
                RunState::Running(state) => {
                    tokio::select! {
                        exited = state.supervisor.exited() => exited.map_err(failed("failed to wait for container"))?,
                        () = write_limit::exceeded(&directory, limit) => {
                            write_limit::enforce(&directory, &bundle, &state, limit).await?;
                        }
                    }
                    // This fails if the container was removed in the meantime.
                    self.bundle(task)?;
                }
            }
        }
    }

    async fn health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let Some(policy) = bundle.health else {
            return Ok(None);
        };

        health::next_change(&directory, &policy, known)
            .await
            .map(Some)
            .map_err(failed(HEALTH_READ_FAILED))
    }

    async fn stop(&self, task: TaskId) -> Result<(), DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let RunState::Running(state) = run_state(&directory)? else {
            return Ok(());
        };
        lifecycle::stop(&bundle, &state).await
    }

    async fn remove(&self, task: TaskId) -> Result<(), DriverError> {
        let (directory, address) = match self.bundle(task) {
            Ok((directory, bundle)) => (directory, bundle.address),
            Err(DriverError::NoSuchTask(_)) => return Ok(()),
            Err(error) => return Err(error),
        };

        if remove_container(&directory, &self.network, &self.pending_deletes).await? {
            self.release_address(address);
        }
        Ok(())
    }

    async fn list(&self) -> Result<Vec<FoundContainer>, DriverError> {
        let bundles =
            bundle::list(&self.storage.containers).map_err(failed("failed to list containers"))?;

        let mut found = Vec::new();
        for (directory, bundle) in bundles {
            if bundle.standalone.is_some() {
                continue;
            }

            let state = match run_state(&directory)? {
                RunState::Created => FoundState::Created,
                RunState::Running(state) => {
                    FoundState::Running(running(&directory, &bundle, &state)?)
                }
                RunState::Exited(exit) => FoundState::Exited {
                    code: exit.code,
                    error: exit.error,
                },
            };
            let plan = bundle.plan;
            let networks = plan
                .attachments
                .iter()
                .map(|attachment| (attachment.network, attachment.address))
                .collect();
            found.push(FoundContainer {
                task: plan.task,
                service: plan.service,
                slot: plan.slot,
                state,
                networks,
            });
        }
        Ok(found)
    }

    async fn logs(
        &self,
        task: TaskId,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine, DriverError>>, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        if bundle.log.files == 0 {
            return Err(DriverError::Invalid(
                "configured logging driver does not support reading".to_owned(),
            ));
        }

        let path = directory.0.clone();
        let is_standalone = bundle.standalone.is_some();
        let lines = logs::stream(path, query, move || {
            has_output_ended(&directory, is_standalone)
        })
        .await
        .map_err(failed("failed to read output"))?;
        Ok(lines
            .map(|line| line.map_err(failed("failed to read output")))
            .boxed())
    }

    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError> {
        self.exec_in_container(task, program).await
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        self.read_stats(task)
    }

    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        self.list_processes(task, ps_args).await
    }

    async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        self.storage.load_image(archive).await
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        Ok(self.storage.images())
    }

    async fn remove_unused_images(
        &self,
        wanted: &Wanted,
        policy: GcPolicy,
    ) -> Result<(), DriverError> {
        self.storage.collect_garbage(wanted, policy).await
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        self.storage.remove_image(image, force).await
    }
}

/// Reconnects the running containers of an earlier daemon to the router, or restarts their DNS servers.
async fn adopt_running(
    bundles: &[(BundleDir, Bundle)],
    network: &Network,
    config: &EmbeddedConfig,
) {
    for (directory, bundle) in bundles {
        let Ok(RunState::Running(state)) = read_state(directory) else {
            continue;
        };

        let task = bundle.plan.task;
        tracing::debug!(%task, "adopting a running container");
        if !bundle.plan.attachments.is_empty() {
            network
                .adopt(&config.overlay, bundle, state.container.pid)
                .await;
        } else if let Err(error) = dns::serve(directory, bundle, state.supervisor.pid).await {
            tracing::warn!(%task, %error, "failed to start the DNS server of a container");
        }
    }
}

/// Reports whether a client that follows a container's logs should stop waiting for more.
fn has_output_ended(directory: &BundleDir, is_standalone: bool) -> bool {
    match read_state(directory) {
        Ok(RunState::Running(_)) => false,
        // Unlike a task, a standalone container may never start.
        Ok(RunState::Created) => is_standalone,
        Ok(RunState::Exited(_)) | Err(_) => true,
    }
}

fn running(
    directory: &BundleDir,
    bundle: &Bundle,
    state: &ProcessState,
) -> Result<Running, DriverError> {
    bundle
        .running(directory, state)
        .map_err(failed(HEALTH_READ_FAILED))
}

//! The interface between a node and its container runtime: the [`Driver`] trait and the types that it uses.
//!
//! A node has one driver: Docker Engine ([`crate::docker`]), shoal's own runtime ([`crate::embedded`]) or a fake for
//! tests ([`crate::fake`]). All of them pass the test suite in `conformance`.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use shoal_control::network::routes::EnginePorts;
use shoal_control::storage::images::{GcPolicy, Wanted};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::lifecycle::ellipsize;
use shoal_control::task::{ContainerPlan, FoundContainer, Running};
use shoal_images::ImageError;
pub use shoal_images::{ImageInfo, PULL_TIMEOUT, RemovedImage};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::{TaskId, WallTime};
use tokio::io::AsyncRead;

use self::exec::{ExecProcess, Program};

pub mod container_manager;
pub mod container_ops;
pub mod exec;
pub(crate) mod image_volumes;
pub mod images;
pub(crate) mod interpreter;
pub mod inventory;
mod masking;
pub mod metrics;
pub mod path_lookup;
pub mod persistent_data;
pub(crate) mod secret_variables;
pub mod secrets;
pub mod sent_files;
pub mod standalone;
pub mod volumes;

/// Maximum length of an error message, in bytes. Errors quote images, registries and engines, whose text can be
/// arbitrarily long.
const ERROR_BYTES_MAX: usize = 1024;

/// An error from a driver call. Every call may be retried.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The image is not on this node.
    #[error("No such image: {image} on {node}")]
    NoSuchImage {
        /// The reference as it was requested.
        image: String,
        /// Host name of this node.
        node: String,
    },
    /// The image is not on this node, and pulling it failed.
    #[error("No such image: {image} on {node}: {}", shortened(.reason))]
    NotPulled {
        /// The reference as it was requested.
        image: String,
        /// Host name of this node.
        node: String,
        reason: String,
    },
    /// This node lacks something that another node may have, such as a free port or memory.
    #[error("{}", shortened(.0))]
    Refused(String),
    /// The task's settings cannot work on any node.
    #[error("{}", shortened(.0))]
    Invalid(String),
    /// Like [`Self::Invalid`], with a cause for which Docker has an exit code.
    #[error("{}", shortened(.message))]
    CannotExecute { cause: ExecFailure, message: String },
    /// A disk is full.
    #[error("no space left on device: {} (free up space there)", path.display())]
    Full {
        /// A path on that disk.
        path: PathBuf,
    },
    /// The task has no container on this node.
    #[error("no container for task {0}")]
    NoSuchTask(TaskId),
    /// The engine or the kernel failed.
    #[error("{}", shortened(&format!("{}: {}", .what, .source)))]
    Failed {
        /// The action that failed, such as `failed to remove container`.
        what: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Why a program could not be executed in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecFailure {
    /// The program, or a path that its start needs, does not exist.
    NotFound,
    /// Permission was denied, or the path is a directory.
    NotExecutable,
}

/// Truncates an error message to `ERROR_BYTES_MAX` bytes.
pub fn shortened(text: &str) -> String {
    ellipsize(text, ERROR_BYTES_MAX)
}

impl DriverError {
    /// Returns the error for settings that cannot work, with their cause if it is known.
    pub(crate) fn invalid(cause: Option<ExecFailure>, message: String) -> Self {
        match cause {
            Some(cause) => Self::CannotExecute { cause, message },
            None => Self::Invalid(message),
        }
    }

    /// Returns the exit code of a container that failed to start. Source: moby, `setExitCodeFromError`.
    pub(crate) fn start_exit_code(&self) -> i32 {
        let Self::CannotExecute { cause, .. } = self else {
            return 128;
        };
        match cause {
            ExecFailure::NotFound => 127,
            ExecFailure::NotExecutable => 126,
        }
    }

    /// Returns the exit code of an exec that failed to start. Source: moby, `translateContainerdStartErr`.
    pub fn exec_exit_code(&self) -> i32 {
        if matches!(
            self,
            Self::CannotExecute {
                cause: ExecFailure::NotFound,
                ..
            }
        ) {
            127
        } else {
            126
        }
    }

    /// Converts an error of the image store. `node` is the host name of this node.
    pub(crate) fn from_image(error: ImageError, node: &str) -> Self {
        match error {
            ImageError::Invalid(text) => Self::Invalid(text),
            ImageError::Missing(image) => Self::NoSuchImage {
                image,
                node: node.to_owned(),
            },
            ImageError::InUse(text) => Self::Refused(text),
            ImageError::Io { what, source } => Self::Failed {
                what,
                source: source.into(),
            },
        }
    }

    /// Returns [`DriverError::Full`] for `path` if a full disk caused this error, else the error itself.
    #[must_use]
    pub fn or_full(self, path: &Path) -> Self {
        match self {
            Self::Failed { source, .. } if is_full(&*source) => Self::Full {
                path: path.to_owned(),
            },
            other => other,
        }
    }
}

fn is_full(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| (*error).source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| {
            matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            )
        })
}

/// The line that replaces output that was rotated away before a slow reader reached it.
pub const LOG_GAP: &str = "shoal: output is missing here, as it was rotated away before it was read; \
    raise --log-opt max-size\n";

/// Creates missing sources of bind mounts where the mount asks for it. Fails with Docker's message if another source is
/// missing.
pub fn create_bind_sources(plan: &ContainerPlan) -> Result<(), DriverError> {
    for mount in &plan.spec.mounts {
        let source = &mount.source;
        if mount.kind != MountKind::Bind || std::fs::metadata(source).is_ok() {
            continue;
        }

        let options = mount.bind_options.as_ref();
        let may_create = options.is_some_and(|options| options.create_mountpoint);
        if !may_create {
            return Err(DriverError::Refused(missing_source_message(source)));
        }

        std::fs::create_dir_all(source).map_err(|error| {
            DriverError::Refused(format!(
                "failed to create the source of a bind mount, {source}: {error}"
            ))
        })?;
    }
    Ok(())
}

pub fn missing_source_message(source: &str) -> String {
    format!("invalid mount config for type \"bind\": bind source path does not exist: {source}")
}

/// The prefix of Docker's message for a device that a node lacks.
pub const MISSING_DEVICE: &str = "error gathering device information while adding custom device";

/// The exit status of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// Exit code; 128 + signal if a signal killed it.
    pub code: i32,
    /// A message for users; empty if the exit code says enough.
    pub error: String,
}

/// The result of a container's health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    pub status: HealthStatus,
    /// Output of the last check, at most [`shoal_control::task::health::OUTPUT_BYTES_MAX`] bytes.
    pub output: String,
}

/// The last health check of a container that became unhealthy, or has never been healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedCheck {
    pub time: WallTime,
    /// Its output, in which the values of the task's secrets are masked.
    pub output: String,
    /// True if it made the container unhealthy.
    pub is_fatal: bool,
}

/// The resources that a node offers to tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capacity {
    /// CPU time in billionths of a core.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

impl Capacity {
    /// Returns the cores and the memory of this machine.
    pub fn of_host() -> std::io::Result<Self> {
        let cores = std::thread::available_parallelism()?;
        Ok(Self {
            nano_cpus: cores.get() as u64 * 1_000_000_000,
            memory_bytes: crate::memory::total_bytes()?,
        })
    }
}

/// Receives the progress of a pull: the bytes downloaded, and the total as far as it is known.
pub type PullProgress = tokio::sync::watch::Sender<(u64, u64)>;

/// The stream that a line of output came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStream {
    Stdout,
    Stderr,
}

/// One line of a task's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub stream: LogStream,
    pub time: WallTime,
    /// The line, including its line feed if it has one.
    pub bytes: Bytes,
}

/// A selection of a task's lines of output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogQuery {
    /// Maximum number of lines, counted from the newest; `None` means all.
    pub tail: Option<usize>,
    /// Earliest time of a line; `None` means no bound.
    pub since: Option<WallTime>,
    /// True to continue with new lines until the container has exited.
    pub follow: bool,
}

/// A table of processes. Source: Docker Engine API v1.50, `ContainerTopResponse`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Processes {
    /// The heading of each column.
    pub titles: Vec<String>,
    /// One row per process, with one string per column.
    #[serde(rename = "Processes")]
    pub rows: Vec<Vec<String>>,
}

/// Runs the containers of a node.
///
/// Implementations keep no state that a restart of the daemon would lose: [`Driver::list`] finds existing containers
/// again. Calls for one task never overlap, except that [`Driver::wait`], [`Driver::health`], [`Driver::execute`],
/// [`Driver::stats`] and [`Driver::processes`] may run at the same time as any other, and a user may remove a container
/// that has exited at any time.
#[async_trait]
pub trait Driver: Send + Sync + 'static {
    /// Returns the name and version of the engine, such as `docker 20.10.24` or `embedded 0.1.0`.
    fn engine(&self) -> String;

    /// Returns what the engine opens of the ports that tasks publish in host mode. The ingress opens the rest.
    fn engine_ports(&self) -> EnginePorts;

    /// Returns a message for operators if a problem with this machine prevents all containers from starting.
    fn host_problem(&self) -> Option<String> {
        None
    }

    /// Returns a warning for each container that was set aside because its files are corrupt.
    fn damage_warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the part of this node's setup that has failed, or that another process has undone.
    fn setup_failure(&self) -> Option<String> {
        None
    }

    /// Returns a warning for each feature that containers lack because of this node's setup.
    fn limitations(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks that the container runtime works, and returns the directory in which it keeps volumes. It is called every
    /// few seconds.
    async fn check(&self) -> Result<PathBuf, DriverError>;

    /// Returns the resources that this node offers to tasks.
    async fn capacity(&self) -> Result<Capacity, DriverError>;

    /// Returns the memory that this driver keeps from containers; `None` if it does not limit them together.
    fn reserved_memory_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns true if an image is on this node, so that it need not be pulled.
    async fn has_image(&self, image: &str) -> Result<bool, DriverError>;

    /// Pulls an image from its registry, with the user's credentials if there are any. A failed pull leaves nothing
    /// behind. The driver enforces the timeout.
    async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError>;

    /// Pulls an image from other nodes if the driver supports that, and reports whether it succeeded. `pin` is either a
    /// reference with a digest or an image ID. An image that is pulled by ID is tagged with `tag`.
    async fn pull_from_peers(
        &self,
        _pin: &str,
        _tag: Option<&str>,
        _arrived: &PullProgress,
    ) -> bool {
        false
    }

    /// Checks image and settings and creates the container without starting it. Returns the container's identifier. A
    /// repeated call for the same task returns the same container.
    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, DriverError>;

    /// Checks that the executable of a prepared container exists, without starting it. `volumes` are mounts that the
    /// container will get later. Fails only if the start would fail, so a driver that cannot check this succeeds.
    async fn find_program(&self, _task: TaskId, _volumes: &[Mount]) -> Result<(), DriverError> {
        Ok(())
    }

    /// Starts a prepared container. If it is already running, returns the running container.
    async fn start(&self, task: TaskId) -> Result<Running, DriverError>;

    /// Waits until a started container has exited. Returns immediately if it has already exited.
    async fn wait(&self, task: TaskId) -> Result<Exit, DriverError>;

    /// Returns the directories with the CDI files of the devices that containers can get.
    async fn cdi_directories(&self) -> Result<Vec<PathBuf>, DriverError> {
        Ok(Vec::new())
    }

    /// Returns true if a started container is known to have exited. Works even while the engine does not respond.
    fn has_exited(&self, _task: TaskId) -> bool {
        false
    }

    /// Waits until the health status of a started container differs from `known`, and returns the new status. Returns
    /// `None` immediately if the container has no health check. Checks run as long as the container does, even while
    /// the daemon is down.
    async fn health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError>;

    /// Sends the stop signal, and SIGKILL after the plan's grace period. Returns when the container has exited.
    async fn stop(&self, task: TaskId) -> Result<(), DriverError>;

    /// Kills the container if it runs, and removes it with everything that belongs to it. Succeeds if there is none.
    async fn remove(&self, task: TaskId) -> Result<(), DriverError>;

    /// Lists the containers that this node has for its cluster.
    async fn list(&self) -> Result<Vec<FoundContainer>, DriverError>;

    /// Streams the output of a task, oldest line first. Works as long as the container exists. With
    /// [`LogQuery::follow`] the stream continues with new lines.
    async fn logs(
        &self,
        task: TaskId,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine, DriverError>>, DriverError>;

    /// Runs another process in a running container, with no more privileges than the container has. Returns as soon as
    /// the process has started. It keeps running if the caller drops the result, and exits with its container.
    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError> {
        let engine = self.engine();
        let name = program.args.first();
        Err(DriverError::Refused(format!(
            "failed to run {name:?} in the container of {task}: use {engine} directly"
        )))
    }

    /// Returns the resource usage of a running container. The caller fills in the previous sample.
    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError>;

    /// Lists the processes of a running container. `ps_args` are the arguments for `ps`, separated by spaces; empty
    /// means `-ef`.
    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        let engine = self.engine();
        Err(DriverError::Refused(format!(
            "failed to list the processes of {task} with ps {ps_args}; use {engine} directly"
        )))
    }

    /// Stores the images of a docker-save or OCI archive, compressed or not, and returns their references.
    async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError>;

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError>;

    /// Removes an image by reference or ID. Fails if a container uses it, unless `force` is set and all such containers
    /// have stopped.
    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError>;

    /// Removes the unused images that shoal has pulled or built, by `policy`. Pulls and container creation continue in
    /// the meantime.
    async fn remove_unused_images(
        &self,
        _wanted: &Wanted,
        _policy: GcPolicy,
    ) -> Result<(), DriverError> {
        Ok(())
    }

    /// Removes all containers of this node and everything that the driver set up on the machine, because the node
    /// is leaving its cluster. Images are kept.
    async fn close(&self) -> Result<(), DriverError>;

    /// Returns access to details of this driver's containers and images; `None` if an engine's own API provides them.
    fn inventory(self: Arc<Self>) -> Option<Arc<dyn inventory::Inventory>> {
        None
    }

    /// Returns access to this node's named volumes; `None` if the driver has none.
    fn volumes(&self) -> Option<Arc<dyn volumes::Volumes>> {
        None
    }

    /// Returns the manager of standalone containers; `None` if Docker Engine manages them.
    fn container_manager(self: Arc<Self>) -> Option<Arc<dyn container_manager::ContainerManager>> {
        None
    }

    /// Returns access to the standalone containers in the cluster's networks; `None` if the driver has none.
    fn standalone(self: Arc<Self>) -> Option<Arc<dyn standalone::StandaloneContainers>> {
        None
    }
}

/// Removes all containers that this node has for its cluster, continuing after failures. Returns the first error.
pub async fn remove_all(driver: &dyn Driver) -> Result<(), DriverError> {
    let mut result = Ok(());
    for found in driver.list().await? {
        result = result.and(driver.remove(found.task).await);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_a_failure_of_its_own_kind() {
        let failed = |source: Box<dyn Error + Send + Sync>| DriverError::Failed {
            what: "store".to_owned(),
            source,
        };
        let full = io::Error::from(io::ErrorKind::StorageFull);
        for (name, error, want) in [
            (
                "full",
                failed(full.into()),
                "no space left on device: /data (free up space there)",
            ),
            (
                "refused",
                failed(io::Error::from(io::ErrorKind::PermissionDenied).into()),
                "store: permission denied",
            ),
            (
                "no failure of the system",
                failed("why".into()),
                "store: why",
            ),
            ("not a failure", DriverError::Invalid("no".to_owned()), "no"),
        ] {
            assert_eq!(
                error.or_full(Path::new("/data")).to_string(),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn errors_are_short_whatever_they_quote() {
        let text = "é".repeat(1 << 20);
        let what = "store".to_owned();
        for error in [
            DriverError::Invalid(text.clone()),
            DriverError::Refused(text.clone()),
            DriverError::NotPulled {
                image: "a".to_owned(),
                node: "n1".to_owned(),
                reason: text.clone(),
            },
            DriverError::Failed {
                what,
                source: text.into(),
            },
        ] {
            assert!(error.to_string().len() < 2 * ERROR_BYTES_MAX);
        }
    }
}

//! Implements [`ContainerOps`]: `cp`, `diff`, `export`, `attach`, `kill`, `pause`, `stop` and `wait` for one container.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use shoal_images::archive::{TarStream, blocking_reader, stream_from_writer};
use shoal_protocol::TaskId;

use super::lifecycle::{self, RunState, read_state, run_state};
use super::{attach, copy, diff};
use crate::driver::container_manager::StandaloneRecord;
use crate::driver::container_ops::{
    AttachOptions, Attached, Change, ContainerOps, CopyOptions, PathStatus,
};
use crate::driver::volumes::Volumes;
use crate::driver::{DriverError, Exit};
use crate::embedded::bundle::{Bundle, BundleDir, KILLED_CODE, ProcessState};
use crate::embedded::cgroup;
use crate::embedded::error::{blocking, failed};
use crate::embedded::process::{self, parse_signal};
use crate::embedded::storage::Storage;
use crate::embedded::supervisor::rootfs::access::{Root, with_root, with_writable_root};

/// Polling interval while a client waits for a container to start or to be removed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for a supervisor to exit.
const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[async_trait]
impl ContainerOps for Storage {
    async fn stat_path(&self, task: TaskId, path: &str) -> Result<Option<PathStatus>, DriverError> {
        let path = path.to_owned();
        in_root(self.bundle(task)?, move |root, _| copy::status(root, &path)).await
    }

    async fn copy_out(&self, task: TaskId, path: &str) -> Result<TarStream, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let path = path.to_owned();
        Ok(stream_from_writer(move |out| {
            with_root(&directory, &bundle, |root| copy::write(root, &path, out))
                .map_err(io::Error::other)?
        }))
    }

    async fn copy_in(
        &self,
        task: TaskId,
        directory: &str,
        archive: TarStream,
        options: CopyOptions,
    ) -> Result<(), DriverError> {
        let container = self.bundle(task)?;
        let path = directory.to_owned();
        let archive = blocking_reader(archive);
        // A task's container starts only once, so nothing would read files that are copied into a stopped one.
        if container.1.standalone.is_none() {
            require_running(&container)?;
        }

        in_root(container, move |root, bundle| {
            copy::read(root, bundle, &path, archive, options)
        })
        .await
    }

    async fn changes(&self, task: TaskId) -> Result<Vec<Change>, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        blocking("failed to compare the container's files", move || {
            diff::list(&directory, &bundle)
        })
        .await
    }

    async fn export(&self, task: TaskId) -> Result<TarStream, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        Ok(stream_from_writer(move |out| {
            diff::write_all(&directory, &bundle, out)
        }))
    }

    async fn attach(&self, task: TaskId, options: AttachOptions) -> Result<Attached, DriverError> {
        let container = self.bundle(task)?;
        let state = require_running(&container)?;

        let error = match attach::connect(&container.0, options).await {
            Ok(attached) => return Ok(attached),
            Err(error) => error,
        };

        // The supervisor stops responding shortly before it records the container's exit.
        let what = "failed to attach to the container";
        state
            .supervisor
            .exits_within(SUPERVISOR_EXIT_TIMEOUT)
            .await
            .map_err(failed(what))?;
        require_running(&container)?;

        if error.kind() == io::ErrorKind::NotFound {
            return Err(DriverError::Refused(
                "this container was started by an earlier version of shoal; restart its service to attach"
                    .to_owned(),
            ));
        }
        Err(failed(what)(error))
    }

    async fn signal(&self, task: TaskId, signal: &str) -> Result<(), DriverError> {
        let signal = signal_number(signal)?;
        let container = self.bundle(task)?;
        let state = require_running(&container)?;
        let (_, bundle) = &container;
        if signal == libc::SIGKILL {
            return lifecycle::kill(bundle, &state).await;
        }

        let what = "failed to signal container";
        state
            .container
            .signal(process::signal(signal))
            .map_err(failed(what))?;
        if signal == bundle.stop_signal {
            cgroup::thaw(&bundle.cgroup).map_err(failed(what))?;
        }
        Ok(())
    }

    async fn pause(&self, task: TaskId, is_paused: bool) -> Result<(), DriverError> {
        let container = self.bundle(task)?;
        require_running(&container)?;
        let Bundle {
            cgroup: group,
            container_id: id,
            ..
        } = container.1;

        match (cgroup::is_frozen(&group), is_paused) {
            (true, true) => Err(DriverError::Refused(format!(
                "container {id} is already paused"
            ))),
            (false, false) => Err(DriverError::Refused(format!(
                "container {id} is not paused"
            ))),
            (false, true) => {
                blocking("failed to pause the container", move || {
                    cgroup::freeze(&group)
                })
                .await
            }
            (true, false) => {
                cgroup::thaw(&group).map_err(failed("failed to unpause the container"))
            }
        }
    }

    async fn stop(
        &self,
        task: TaskId,
        signal: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<(), DriverError> {
        let (directory, mut bundle) = self.bundle(task)?;
        if let Some(signal) = signal {
            bundle.stop_signal = signal_number(signal)?;
        }
        if let Some(timeout) = timeout {
            bundle.plan.stop_grace = timeout;
        }

        let RunState::Running(state) = run_state(&directory)? else {
            return Ok(());
        };
        // The container is killed after its stop timeout even if the client has disconnected.
        tokio::spawn(async move { lifecycle::stop(&bundle, &state).await })
            .await
            .map_err(failed("failed to stop container"))?
    }

    async fn remove_unmanaged(&self, task: TaskId, volumes: bool) -> Result<(), DriverError> {
        let container = self.bundle(task)?;
        // Leaving a cluster stops all containers. If this one is running, the daemon is shutting down and the container
        // outlives it.
        if require_running(&container).is_ok() {
            return Err(DriverError::Refused(
                "the container is running, and the daemon is not ready: try again".into(),
            ));
        }

        let (directory, bundle) = container;
        lifecycle::remove_files(&directory, &lifecycle::PendingDeletes::default()).await?;
        self.remove_anonymous_volumes(&bundle.standalone.unwrap_or_default(), volumes)
            .await;
        Ok(())
    }

    async fn wait(&self, task: TaskId, is_removed: bool) -> Result<Exit, DriverError> {
        let (directory, _) = self.bundle(task)?;
        let mut exit = Exit {
            code: KILLED_CODE,
            error: String::new(),
        };

        while directory.0.exists() {
            match read_state(&directory) {
                Ok(RunState::Running(state)) => {
                    state
                        .supervisor
                        .exited()
                        .await
                        .map_err(failed("failed to wait for container"))?;
                    continue;
                }
                Ok(RunState::Exited(record)) => {
                    exit = Exit {
                        code: record.code,
                        error: record.error,
                    };
                    if !is_removed {
                        break;
                    }
                }
                Ok(RunState::Created) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed("failed to read the container's state")(error)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(exit)
    }
}

impl Storage {
    /// Removes the anonymous volumes of a removed container, on request or if it was created with `--rm`.
    pub(crate) async fn remove_anonymous_volumes(
        &self,
        record: &StandaloneRecord,
        is_requested: bool,
    ) {
        if !is_requested && !record.settings.removes_itself {
            return;
        }

        for volume in &record.anonymous {
            // A volume that another container uses is kept.
            if let Err(error) = self.remove_volume(volume).await {
                tracing::warn!(volume, %error, "failed to remove the volume of a container");
            }
        }
    }
}

/// Runs `work` on a blocking thread with the container's root file system.
async fn in_root<T: Send + 'static>(
    (directory, bundle): (BundleDir, Bundle),
    work: impl FnOnce(&Root, &Bundle) -> Result<T, DriverError> + Send + 'static,
) -> Result<T, DriverError> {
    let what = "failed to open the container's files";
    tokio::task::spawn_blocking(move || match bundle.standalone {
        Some(_) => with_writable_root(&directory, &bundle, |root| work(root, &bundle)),
        None => with_root(&directory, &bundle, |root| work(root, &bundle)),
    })
    .await
    .map_err(failed(what))?
    .map_err(failed(what))?
}

fn require_running((directory, bundle): &(BundleDir, Bundle)) -> Result<ProcessState, DriverError> {
    match run_state(directory)? {
        RunState::Running(state) => Ok(state),
        RunState::Created | RunState::Exited(_) => Err(DriverError::Refused(format!(
            "container {} is not running",
            bundle.container_id
        ))),
    }
}

pub(crate) fn signal_number(signal: &str) -> Result<i32, DriverError> {
    parse_signal(signal).ok_or_else(|| DriverError::Invalid(format!("invalid signal: {signal}")))
}

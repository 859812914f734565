//! Reads the run state of a container from its files, and stops, kills and removes it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinError;

use shoal_fs::{discard, is_corrupt};

use crate::clock::wall_now;
use crate::driver::DriverError;
use crate::embedded::bundle::{
    self, Bundle, BundleDir, DAMAGED, ExitRecord, KILLED_CODE, ProcessState,
};
use crate::embedded::error::failed;
use crate::embedded::network::Network;
use crate::embedded::{cgroup, process};

/// Timeout for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a container in its life cycle.
pub enum RunState {
    /// The container was never started.
    Created,
    /// Started, and its supervisor is running.
    Running(ProcessState),
    /// Exited, with the recorded result.
    Exited(ExitRecord),
}

impl RunState {
    /// Returns the container's processes if it is running.
    pub fn into_running(self) -> Option<ProcessState> {
        match self {
            Self::Running(processes) => Some(processes),
            Self::Created | Self::Exited(_) => None,
        }
    }
}

/// Returns the state of a container. If its supervisor was killed or its records are damaged, kills the container and
/// records its exit. Its files are kept.
pub fn read_state(directory: &BundleDir) -> io::Result<RunState> {
    match read_records(directory) {
        Err(error) if is_corrupt(&error) => {
            tracing::error!(%error, "failed to read the state of a container; killing it");
            kill_unsupervised(directory, &format!("{DAMAGED}: {error}"))
        }
        state => state,
    }
}

/// Like [`read_state`], but fails with a [`DriverError`].
pub fn run_state(directory: &BundleDir) -> Result<RunState, DriverError> {
    read_state(directory).map_err(failed("failed to read the container's state"))
}

fn read_records(directory: &BundleDir) -> io::Result<RunState> {
    if let Some(exit) = directory.exit()? {
        return Ok(RunState::Exited(exit));
    }
    let Some(state) = directory.state()? else {
        return Ok(RunState::Created);
    };
    if state.supervisor.is_alive()? {
        return Ok(RunState::Running(state));
    }

    // The supervisor may have recorded the exit since the first read.
    if let Some(exit) = directory.exit()? {
        return Ok(RunState::Exited(exit));
    }
    // The kernel has killed the container, too, unless its program opted out of that.
    kill_unsupervised(
        directory,
        "the supervisor of the container was killed, or its machine lost power",
    )
}

fn kill_unsupervised(directory: &BundleDir, reason: &str) -> io::Result<RunState> {
    let bundle = directory.bundle()?;
    if bundle.plan.spec.pid_mode.is_host() {
        // No PID namespace ends the processes that a single pass misses.
        cgroup::drain(&bundle.cgroup)?;
    } else {
        cgroup::kill(&bundle.cgroup)?;
    }

    let record = match directory.write_exit(KILLED_CODE, reason) {
        Ok(record) => record,
        // A container must stay removable when the disk is full.
        Err(error) => ExitRecord {
            code: KILLED_CODE,
            error: format!("failed to record the exit: {error}"),
            ended: wall_now(),
        },
    };
    Ok(RunState::Exited(record))
}

/// Sends a running container its stop signal, and kills it after its stop timeout.
pub async fn stop(bundle: &Bundle, state: &ProcessState) -> Result<(), DriverError> {
    let what = "failed to stop container";
    state
        .container
        .signal(process::signal(bundle.stop_signal))
        .map_err(failed(what))?;
    cgroup::thaw(&bundle.cgroup).map_err(failed(what))?;

    let has_exited = state
        .supervisor
        .exits_within(bundle.plan.stop_grace)
        .await
        .map_err(failed(what))?;
    if has_exited {
        return Ok(());
    }

    tracing::debug!(task = %bundle.plan.task, "container did not exit within its stop timeout; killing it");
    kill(bundle, state).await
}

/// Kills a running container, and waits until its supervisor has recorded the exit.
pub async fn kill(bundle: &Bundle, state: &ProcessState) -> Result<(), DriverError> {
    let what = "failed to kill container";
    cgroup::kill(&bundle.cgroup).map_err(failed(what))?;

    let has_exited = state
        .supervisor
        .exits_within(KILL_TIMEOUT)
        .await
        .map_err(failed(what))?;
    if !has_exited {
        return Err(failed(what)(io::Error::from(io::ErrorKind::TimedOut)));
    }
    Ok(())
}

/// Kills a container and removes it with everything that belongs to it. Safe to retry after an error. Returns false if
/// a concurrent call has already removed it.
pub async fn remove_container(
    directory: &BundleDir,
    network: &Network,
    pending_deletes: &PendingDeletes,
) -> Result<bool, DriverError> {
    let what = "failed to remove container";
    if let Ok(bundle) = directory.bundle() {
        // An unreadable state does not matter, because every process is in the cgroup.
        if let Ok(RunState::Running(state)) = read_state(directory) {
            kill(&bundle, &state).await?;
        }

        network
            .disconnect(bundle.plan.task)
            .await
            .map_err(failed("failed to remove the container's interface"))?;
        let group = bundle.cgroup;
        tokio::task::spawn_blocking(move || cgroup::remove(&group))
            .await
            .map_err(failed(what))?
            .map_err(failed("failed to remove the container's cgroup"))?;
    }

    remove_files(directory, pending_deletes).await
}

/// Removes the directory of a container whose other resources are gone. Returns false if a concurrent call has already
/// removed it.
pub async fn remove_files(
    directory: &BundleDir,
    pending_deletes: &PendingDeletes,
) -> Result<bool, DriverError> {
    let what = "failed to remove container";
    let path = &directory.0;
    let name = path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();

    // The directory is renamed first, so that a partly deleted container is never listed.
    let trash = path.with_file_name(format!("removed-{}", name.trim_start_matches("removed-")));
    match fs::rename(path, &trash) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed(what)(error)),
    }

    pending_deletes.remove(trash).await.map_err(failed(what))?;
    Ok(true)
}

/// Directories of removed containers whose deletion failed and is retried later.
#[derive(Clone, Default)]
pub struct PendingDeletes(Arc<Mutex<Vec<PathBuf>>>);

impl PendingDeletes {
    /// Deletes a directory, and those that earlier calls failed to delete. After a failure, the next call or the next
    /// start of the daemon retries.
    async fn remove(&self, directory: PathBuf) -> Result<(), JoinError> {
        let pending_deletes = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut directories = std::mem::take(&mut *pending_deletes.0.lock());
            directories.push(directory);
            directories.retain(|path| !discard(path));
            pending_deletes.0.lock().extend(directories);
        })
        .await
    }
}

/// Returns the process IDs of the running supervisors.
pub fn supervisors(containers: &Path) -> io::Result<Vec<u32>> {
    let states = bundle::list(containers)?
        .into_iter()
        .filter_map(|(directory, _)| directory.state().ok()?);
    Ok(states
        .filter(|state| state.supervisor.is_alive().unwrap_or(false))
        .map(|state| state.supervisor.pid)
        .collect())
}

//! Stops all containers of a node without its daemon, for a shutdown of the host.
//!
//! A systemd unit does this before the containers lose their disks and networks.

use std::io;
use std::path::Path;

use futures::future::join_all;
use shoal_protocol::TaskId;

use super::bundle::{self, Bundle, BundleDir, ProcessState};
use super::container::lifecycle::{RunState, read_state, stop};
use super::error::failed;
use crate::driver::DriverError;

/// Sends each container in a data directory its stop signal, and kills it after its stop timeout. Returns their number.
/// After the boot, their tasks restart as after a failure.
///
/// The daemon must have exited first, or it would start the tasks again.
pub async fn stop_all(data_dir: &Path) -> Result<usize, DriverError> {
    stop_tasks(data_dir, |_| true).await
}

/// Like [`stop_all`], but only for the tasks that `is_chosen` selects.
pub async fn stop_tasks(
    data_dir: &Path,
    is_chosen: impl Fn(TaskId) -> bool,
) -> Result<usize, DriverError> {
    let what = "failed to list containers";
    let bundles = match bundle::list(&data_dir.join("containers")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0), // a node without containers of its own
        bundles => bundles.map_err(failed(what))?,
    };

    let mut running = Vec::new();
    for (directory, bundle) in bundles {
        if is_chosen(bundle.plan.task)
            && let RunState::Running(state) = read_state(&directory).map_err(failed(what))?
        {
            running.push((directory, bundle, state));
        }
    }

    let stops = running
        .iter()
        .map(|(directory, bundle, state)| stop_for_shutdown(directory, bundle, state));
    for result in join_all(stops).await {
        result?;
    }
    Ok(running.len())
}

async fn stop_for_shutdown(
    directory: &BundleDir,
    bundle: &Bundle,
    state: &ProcessState,
) -> Result<(), DriverError> {
    stop(bundle, state).await?;

    let what = "failed to record the exit of a container";
    if let Some(exit) = directory.exit().map_err(failed(what))? {
        directory
            .write_shutdown_exit(exit.code)
            .map_err(failed(what))?;
    }
    Ok(())
}

//! Crash recovery at the daemon's start: removes leftover container directories, and sets damaged ones aside.
//!
//! Only a proven leftover is removed. A directory with an unreadable bundle may hold the only copy of a user's files,
//! so it is moved to `damaged/`, where it stays until a user removes it.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

use shoal_fs::is_corrupt;
use shoal_protocol::TaskId;

use super::bundle::BundleDir;
use super::cgroup;
use super::config::EmbeddedConfig;
use super::container::lifecycle::{PendingDeletes, remove_container};
use super::error::{blocking, failed};
use super::network::Network;
use crate::driver::DriverError;

/// Name of the directory for damaged containers, below the node's data directory.
const DAMAGED: &str = "damaged";

/// Removes or sets aside every directory that is neither a standalone container nor a task of the current cluster.
pub(super) async fn recover(
    containers: &Path,
    config: &EmbeddedConfig,
    network: &Network,
    pending_deletes: &PendingDeletes,
) -> Result<(), DriverError> {
    let entries = fs::read_dir(containers)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(failed("failed to list containers"))?;

    for entry in entries {
        let directory = BundleDir(entry.path());
        let task = entry.file_name().to_string_lossy().parse::<TaskId>().ok();
        let result = match task.map(|task| (task, directory.bundle())) {
            Some((_, Ok(bundle))) if bundle.standalone.is_some() || config.owns(&bundle) => {
                continue;
            }
            // It is incomplete, half removed, or a task of a former cluster.
            Some((_, Ok(_))) | None => remove_leftover(&directory, network, pending_deletes).await,
            Some((task, Err(error)))
                if is_corrupt(&error) || error.kind() == io::ErrorKind::NotFound =>
            {
                match kill_without_bundle(task, config, network).await {
                    Ok(()) if is_blank(&directory) => {
                        remove_leftover(&directory, network, pending_deletes).await
                    }
                    Ok(()) => set_aside(&directory, task, &config.data_dir, &error),
                    // The directory is kept, because it is the only trace of processes that may still be running.
                    Err(error) => Err(error),
                }
            }
            Some((_, Err(error))) => return Err(failed("failed to read a container")(error)),
        };

        if let Err(error) = result {
            tracing::error!(
                directory = %directory.0.display(),
                %error,
                "failed to clean up a container; retrying at the next start"
            );
        }
    }
    Ok(())
}

async fn remove_leftover(
    directory: &BundleDir,
    network: &Network,
    pending_deletes: &PendingDeletes,
) -> Result<(), DriverError> {
    tracing::debug!(directory = %directory.0.display(), "removing a leftover container");
    remove_container(directory, network, pending_deletes).await?;
    Ok(())
}

/// Returns a warning for each container that was set aside, or a single warning if listing them fails.
pub(super) fn damage_warnings(data_dir: &Path) -> Vec<String> {
    let directory = data_dir.join(DAMAGED);
    let warnings = fs::read_dir(&directory).and_then(|entries| {
        entries
            .map(|entry| Ok(damage_warning(&entry?.path())))
            .collect()
    });

    match warnings {
        Ok(warnings) => warnings,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            let path = directory.display();
            vec![format!(
                "failed to list the damaged containers of this node: {error}; check {path} for files to save"
            )]
        }
    }
}

fn damage_warning(directory: &Path) -> String {
    let path = directory.display();
    format!(
        "a container of this node was damaged; its files are in {path}/upper: save them, then remove {path}"
    )
}

/// Kills the processes of a container without reading its bundle. Its cgroup is below the node's, named after the task.
async fn kill_without_bundle(
    task: TaskId,
    config: &EmbeddedConfig,
    network: &Network,
) -> Result<(), DriverError> {
    let what = "failed to kill a container with an unreadable bundle";
    network.disconnect(task).await.map_err(failed(what))?;

    let parents = cgroup::node_groups(config.node);
    blocking(what, move || {
        for parent in parents {
            let group = format!("{parent}/{task}");
            cgroup::kill(&group)?;
            cgroup::remove(&group)?;
        }
        Ok(())
    })
    .await
}

/// Returns true if a container has no bundle and has written nothing, as after a power loss right after its creation.
fn is_blank(directory: &BundleDir) -> bool {
    is_empty_file(&directory.path("bundle.json"))
        && is_empty_directory(&directory.path("upper"))
        && is_empty_directory(&directory.path(super::volumes::DIRECTORY))
}

/// Returns true if a file is empty or missing.
fn is_empty_file(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(metadata) => metadata.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Returns true if a directory is empty or missing.
fn is_empty_directory(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn set_aside(
    directory: &BundleDir,
    task: TaskId,
    data_dir: &Path,
    error: &io::Error,
) -> Result<(), DriverError> {
    let target = data_dir.join(DAMAGED).join(task.to_string());
    tracing::error!(%error, place = %target.display(), "killed a damaged container; setting it aside with its files");

    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir.join(DAMAGED))
        .and_then(|()| fs::rename(&directory.0, target))
        .map_err(failed("failed to set a damaged container aside"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_unreadable_directory_of_damaged_containers_is_reported() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = data_dir.path().join(DAMAGED);
        assert!(damage_warnings(data_dir.path()).is_empty());

        // Unlike missing permissions, this stops root too.
        fs::write(&directory, "").unwrap();
        assert_matches!(&damage_warnings(data_dir.path())[..], [warning] if warning.starts_with("failed to list")
        );

        fs::remove_file(&directory).unwrap();
        fs::create_dir_all(directory.join("task")).unwrap();
        assert_matches!(&damage_warnings(data_dir.path())[..], [warning] if warning.contains("damaged/task/upper")
        );
    }
}

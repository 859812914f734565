//! Provides the mounts whose files a client has sent as an archive: see [`shoal_protocol::spec::sent_files`].
//!
//! A task's own copies are directories on the node's disk, since the task may write to them. They are removed when the
//! task exits. Drivers see ordinary bind mounts and volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_control::task::ContainerPlan;
use shoal_fs::{discard, remove_tree};
use shoal_protocol::TaskId;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::MountKind;
use zeroize::Zeroizing;

use super::DriverError;
use super::volumes::{VolumeSettings, Volumes};

mod directory;
mod merge;
#[cfg(test)]
mod tests;
mod writes;

pub use writes::{conflicts, is_unwritten};

/// Name of the directory with the copies of all tasks, below the node's data directory.
pub(super) const COPIES_DIRECTORY: &str = "task-copies";

/// Archives by name.
pub(super) type Archives = BTreeMap<String, Arc<Zeroizing<Vec<u8>>>>;

/// The places on a node's disk into which archives are unpacked.
pub(super) struct SentFiles {
    copies: PathBuf,
    volumes: Option<Arc<dyn Volumes>>,
    /// Locked during a merge, as several tasks may mount one volume.
    merging: Arc<Mutex<()>>,
}

/// Removes the copies of a node's tasks, except those of the tasks in `except`.
pub fn clear(data_dir: &Path, except: &BTreeSet<TaskId>) {
    let except: BTreeSet<String> = except.iter().map(TaskId::to_string).collect();
    let tasks = fs::read_dir(data_dir.join(COPIES_DIRECTORY));
    for task in tasks.into_iter().flatten().flatten() {
        if !except.contains(&*task.file_name().to_string_lossy()) {
            discard(&task.path());
        }
    }
}

impl SentFiles {
    pub(super) fn new(data_dir: &Path, volumes: Option<Arc<dyn Volumes>>) -> Self {
        Self {
            copies: data_dir.join(COPIES_DIRECTORY),
            volumes,
            merging: Arc::default(),
        }
    }

    /// Unpacks the archives of a plan's mounts, and turns the mounts of copies into bind mounts.
    pub(super) async fn provide(
        &self,
        plan: &mut ContainerPlan,
        archives: &Archives,
    ) -> Result<(), DriverError> {
        let task_directory = self.copies.join(plan.task.to_string());
        // Two mounts of one archive show the same files.
        let mut copies: BTreeMap<&str, PathBuf> = BTreeMap::new();

        for mount in &mut plan.spec.mounts {
            let Some(name) = mount.archive() else {
                // The mount may have had files in another version of the spec, as before a rollback.
                if mount.is_project_directory() && self.volumes.is_some() {
                    self.change_volume(mount, merge::withdraw).await?;
                }
                continue;
            };
            let Some((name, archive)) = archives.get_key_value(name) else {
                return Err(DriverError::Invalid(format!(
                    "the secrets that hold the files for {} are missing from the service; redeploy its stack",
                    mount.target
                )));
            };
            if mount.is_named_volume() {
                let archive = archive.clone();
                self.change_volume(mount, move |directory| {
                    merge::into_volume(&archive, directory)
                })
                .await?;
                continue;
            }

            if !copies.contains_key(name.as_str()) {
                let directory = task_directory.join(copies.len().to_string());
                let archive = archive.clone();
                let source = unpack(mount, directory, move |directory| {
                    make_copy(&archive, directory)
                })
                .await?;
                copies.insert(name, source);
            }

            mount.kind = MountKind::Bind;
            mount.source = copies[name.as_str()].to_string_lossy().into_owned();
            mount.volume_options = None;
        }
        Ok(())
    }

    /// Removes the copies of a task.
    pub(super) fn remove(&self, task: TaskId) {
        discard(&self.copies.join(task.to_string()));
    }

    /// Runs `change` for the directory of a mount's volume, which is created if it is missing.
    async fn change_volume(
        &self,
        mount: &Mount,
        change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), DriverError> {
        let volumes = self.volumes.as_ref().ok_or_else(|| {
            DriverError::Refused("the driver of this node has no volumes".to_owned())
        })?;
        let settings = VolumeSettings {
            labels: mount.volume_options.clone().unwrap_or_default().labels,
            ..VolumeSettings::default()
        };
        let volume = volumes.create_volume(&mount.source, &settings).await?;

        let merging = self.merging.clone();
        unpack(mount, volume.path, move |directory| {
            let _guard = merging.lock();
            change(directory)
        })
        .await
    }
}

/// Runs `work` for a mount's directory on a blocking thread.
async fn unpack<T: Send + 'static>(
    mount: &Mount,
    directory: PathBuf,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, DriverError> {
    let place = directory.clone();
    let result = tokio::task::spawn_blocking(move || work(&place))
        .await
        .unwrap_or_else(|panic| Err(io::Error::other(panic)));

    result.map_err(|error| {
        let error = DriverError::Failed {
            what: format!("failed to unpack the files for {}", mount.target),
            source: error.into(),
        };
        error.or_full(&directory)
    })
}

/// Replaces a directory with one that contains the files of an archive. Returns the path to mount.
fn make_copy(archive: &[u8], directory: &Path) -> io::Result<PathBuf> {
    remove_tree(directory)?;
    // The mode of the directories above a copy keeps the node's other users out of it.
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    merge::into_empty(archive, directory)
}

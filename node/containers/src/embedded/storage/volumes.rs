//! Implements [`Volumes`]: lists, creates and removes the named volumes of a node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use async_trait::async_trait;
use shoal_fs::discard;
use shoal_protocol::spec::mount::validate_volume_name;

use super::Storage;
use crate::driver::DriverError;
use crate::driver::volumes::{
    VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, VolumeWriter, Volumes,
};
use crate::embedded::bundle;
use crate::embedded::container::lifecycle::{RunState, read_state};
use crate::embedded::error::blocking;
use crate::embedded::volumes::device::Device;
use crate::embedded::volumes::{DIRECTORY, VolumeDir, VolumeRecord};

/// Name of the directory for removed volumes. It is next to the volumes because they may be on a file system of their
/// own, which a rename cannot leave. No volume can have this name.
const TRASH: &str = ".trash";

#[async_trait]
impl Volumes for Storage {
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        let directory = self.data_dir.join(DIRECTORY);
        blocking("failed to list volumes", move || {
            list_volumes(&directory, sizes)
        })
        .await
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        let what = "failed to remove the volume";
        let volumes = self.data_dir.join(DIRECTORY);
        let containers = self.containers.clone();
        let name = name.to_owned();

        let moved = {
            // The lock prevents a container with this volume from being prepared. Deleting the files may take minutes,
            // so that happens after its release.
            let _guard = self.usage_lock.lock().await;
            blocking(what, move || move_to_trash(&volumes, &containers, &name)).await?
        };
        let trash = match moved {
            Ok(trash) => trash,
            Err(reason) => return Ok(reason),
        };

        blocking(what, move || Ok(discard(&trash))).await?;
        Ok(VolumeRemoval::Removed)
    }

    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        Device::parse(&settings.options)
            .map_err(|error| DriverError::Invalid(format!("create {name}: {error}")))?;
        validate_volume_name(name).map_err(|error| DriverError::Invalid(error.to_string()))?;

        let volume = VolumeDir(self.data_dir.join(DIRECTORY).join(name));
        let name = name.to_owned();
        let settings = settings.clone();
        let _guard = self.usage_lock.lock().await;
        blocking("failed to create the volume", move || {
            let (record, _) = volume.provide(&settings.labels, &settings.options)?;
            Ok(volume_info(name, &volume, record))
        })
        .await
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        let volumes = self.data_dir.join(DIRECTORY);
        let containers = self.containers.clone();
        blocking("failed to list containers", move || {
            list_users(&volumes, &containers)
        })
        .await
    }

    async fn volume_writers(&self) -> Result<Vec<VolumeWriter>, DriverError> {
        let containers = self.containers.clone();
        blocking("failed to list containers", move || {
            list_writers(&containers)
        })
        .await
    }

    async fn writer_cgroups(&self, volumes: &BTreeSet<String>) -> Result<Vec<String>, DriverError> {
        let containers = self.containers.clone();
        let volumes = volumes.clone();
        blocking("failed to list containers", move || {
            list_writer_cgroups(&containers, &volumes)
        })
        .await
    }
}

/// Lists the containers that use named volumes.
fn list_users(volumes: &Path, containers: &Path) -> io::Result<Vec<VolumeUser>> {
    let mut users = Vec::new();
    for (directory, bundle) in bundle::list(containers)? {
        let state = match read_state(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // removed since it was listed
            state => state?,
        };
        let has_ended = match (state, &bundle.standalone) {
            (RunState::Exited(exit), Some(record)) => !record.restarts_after(exit.code),
            (RunState::Created, Some(_)) | (RunState::Exited(_), None) => true,
            (RunState::Created | RunState::Running(_), _) => false,
        };

        let named = bundle
            .volumes
            .values()
            .filter(|volume| volume.0.parent() == Some(volumes))
            .filter_map(|volume| Some(volume.0.file_name()?.to_str()?.to_owned()));
        users.push(VolumeUser {
            volumes: named.collect(),
            container: bundle.container_id,
            task: bundle.standalone.is_none().then_some(bundle.plan.task),
            name: bundle.plan.name,
            has_ended,
        });
    }

    users.retain(|user| !user.volumes.is_empty());
    Ok(users)
}

/// Lists the containers that mount a named volume writable and have not exited.
fn list_writers(containers: &Path) -> io::Result<Vec<VolumeWriter>> {
    let mut writers = Vec::new();
    for (directory, bundle) in bundle::list(containers)? {
        let mounts = bundle.plan.spec.mounts.iter();
        let volumes: BTreeSet<String> = mounts
            .filter(|mount| mount.is_named_volume() && !mount.read_only)
            .map(|mount| mount.source.clone())
            .collect();
        if volumes.is_empty() || matches!(read_state(&directory), Ok(RunState::Exited(_))) {
            continue;
        }

        writers.push(VolumeWriter {
            task: bundle.standalone.is_none().then_some(bundle.plan.task),
            cgroup_name: bundle.plan.task.to_string(),
            volumes,
        });
    }
    Ok(writers)
}

/// Lists the cgroups of the running containers that mount one of `volumes` writable.
fn list_writer_cgroups(containers: &Path, volumes: &BTreeSet<String>) -> io::Result<Vec<String>> {
    let mut cgroups = Vec::new();
    for (directory, bundle) in bundle::list(containers)? {
        let mut mounts = bundle.plan.spec.mounts.iter();
        let is_writer = mounts.any(|mount| !mount.read_only && volumes.contains(&mount.source));
        if is_writer && matches!(read_state(&directory), Ok(RunState::Running(_))) {
            cgroups.push(bundle.cgroup);
        }
    }
    Ok(cgroups)
}

/// Deletes the removed volumes that an earlier run of the daemon has left. That may take minutes, so it happens in the
/// background.
pub(super) fn empty_trash(data_dir: &Path) {
    let Ok(entries) = fs::read_dir(data_dir.join(DIRECTORY).join(TRASH)) else {
        return;
    };
    let leftovers: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    if leftovers.is_empty() {
        return;
    }

    tracing::info!(
        count = leftovers.len(),
        "deleting the files of removed volumes"
    );
    std::thread::spawn(move || {
        for leftover in leftovers {
            discard(&leftover);
        }
    });
}

/// Moves a volume to the trash, atomically. Returns its new path, or the reason why it was not moved.
fn move_to_trash(
    volumes: &Path,
    containers: &Path,
    name: &str,
) -> io::Result<Result<PathBuf, VolumeRemoval>> {
    // The client's input becomes part of a path only if it is the name of an existing volume.
    let found = list_volumes(volumes, false)?
        .into_iter()
        .find(|volume| volume.name == name);
    let Some(volume) = found.map(|volume| VolumeDir(volumes.join(volume.name))) else {
        return Ok(Err(VolumeRemoval::Missing));
    };

    let users: Vec<String> = bundle::list_all(containers)?
        .into_iter()
        .filter(|(_, bundle)| bundle.volumes.values().any(|used| *used == volume))
        .map(|(_, bundle)| bundle.container_id)
        .collect();
    if !users.is_empty() {
        return Ok(Err(VolumeRemoval::InUse(users)));
    }

    let trash = volumes.join(TRASH);
    let since = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let removed = trash.join(since.to_string());
    fs::create_dir_all(&trash)?;
    fs::rename(&volume.0, &removed)?;
    Ok(Ok(removed))
}

fn list_volumes(directory: &Path, sizes: bool) -> io::Result<Vec<VolumeInfo>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };

        let volume = VolumeDir(entry.path());
        let record = match volume.record() {
            Ok(record) => record,
            // An operator may leave an archive or a note among the volumes.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => None,
            // One volume must not fail the listing. It is still listed, or it would count as removed.
            Err(error) => {
                tracing::debug!(volume = name, %error, "failed to read the settings of a volume");
                Some(VolumeRecord::default())
            }
        };
        let Some(record) = record else { continue };

        let info = volume_info(name, &volume, record);
        found.push(if sizes { info.measured()? } else { info });
    }

    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

/// Describes a volume without measuring it.
fn volume_info(name: String, volume: &VolumeDir, record: VolumeRecord) -> VolumeInfo {
    VolumeInfo {
        name,
        settings: VolumeSettings {
            labels: record.labels,
            options: record.options,
        },
        created: record.created,
        path: volume.data(),
        bytes: None,
        written: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_protocol::WallTime;

    use super::*;
    use crate::embedded::volumes::RECORD;

    #[test]
    fn a_damaged_record_hides_neither_its_volume_nor_others() {
        let temporary = tempfile::tempdir().unwrap();
        let none = BTreeMap::new();
        let [full, empty] = ["full", "empty"].map(|name| VolumeDir(temporary.path().join(name)));
        for volume in [&full, &empty] {
            volume.provide(&none, &none).unwrap();
            fs::write(volume.0.join(RECORD), "\0\0").unwrap();
        }
        fs::write(full.data().join("table"), "orders").unwrap();
        assert_eq!(list_volumes(temporary.path(), false).unwrap().len(), 2);
        assert!(full.provide(&none, &none).is_ok());
        assert!(
            empty.provide(&none, &none).is_err(),
            "it may have been on other storage"
        );
    }

    #[test]
    fn only_an_existing_volume_is_moved_to_the_trash() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = directory.path().join("volumes");
        let containers = directory.path().join("containers");
        fs::create_dir(&containers).unwrap();
        fs::create_dir_all(volumes.join("a/_data/b")).unwrap();
        let record = VolumeRecord {
            labels: BTreeMap::new(),
            created: WallTime(7),
            options: BTreeMap::new(),
        };
        shoal_fs::write_json(&volumes.join("a").join(RECORD), &record).unwrap();
        for name in ["../volumes/a", "..", "b"] {
            assert_eq!(
                move_to_trash(&volumes, &containers, name).unwrap(),
                Err(VolumeRemoval::Missing),
                "{name}"
            );
        }
        let taken = move_to_trash(&volumes, &containers, "a").unwrap().unwrap();
        assert!(taken.join("_data/b").is_dir() && taken.starts_with(&volumes));
        assert!(list_volumes(&volumes, false).unwrap().is_empty());
    }

    #[test]
    fn volumes_are_listed_by_name() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["b", "a", "half"] {
            fs::create_dir_all(directory.path().join(name).join("_data")).unwrap();
        }
        let record = VolumeRecord {
            labels: [("k".to_owned(), "v".to_owned())].into(),
            created: WallTime(7),
            options: BTreeMap::new(),
        };
        for name in ["b", "a"] {
            shoal_fs::write_json(&directory.path().join(name).join(RECORD), &record).unwrap();
        }
        let found = list_volumes(directory.path(), true).unwrap();
        let names: Vec<_> = found
            .iter()
            .map(|volume| (volume.name.as_str(), volume.created, volume.bytes))
            .collect();
        assert_eq!(
            names,
            [("a", WallTime(7), Some(0)), ("b", WallTime(7), Some(0))]
        );
        assert_eq!(found[0].settings.labels["k"], "v");
    }
}

//! Named volumes. `volumes/<name>/` has `_data`, which is mounted, and `volume.json` with the volume's settings.
//!
//! The first container that names a volume creates it, unless a user did. It is kept until a user removes it. Volumes
//! without a name have the same form in their container's directory, and are removed with it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use shoal_control::task::ContainerPlan;
use shoal_images::fs::{discard, is_corrupt, read_json, write_json_durably};
use shoal_protocol::WallTime;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::{MountKind, Propagation, validate_volume_name};

use super::Storage;
use super::bundle::{self, Bundle, wall_now};
use super::device::Device;
use super::inventory::blocking;
use super::life::{Life, read_state};
use crate::driver::volumes::{VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, Volumes};
use crate::driver::{DriverError, make_sources};

/// Name of the directory of all named volumes, below the node's data directory.
pub const DIRECTORY: &str = "volumes";

/// Name of the file with a volume's settings, in its directory.
pub const RECORD: &str = "volume.json";

/// The directory of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDir(pub PathBuf);

/// The settings of a volume, as they are stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Labels from its creation.
    pub labels: BTreeMap<String, String>,
    pub created: WallTime,
    /// Options for mounting other storage, as in [`Device::parse`]; empty for a directory of this node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// What a volume has, as far as this node knows without mounting anything.
pub enum Content {
    /// Files, in this directory.
    Files(PathBuf),
    /// Nothing, so that the next container puts its image's files there.
    Nothing,
    /// The volume is on its way, or on other storage.
    Unknown,
}

impl VolumeDir {
    /// Returns the directory that is mounted into containers.
    pub fn data(&self) -> PathBuf {
        self.0.join("_data")
    }

    /// Returns what the volume has, and creates nothing.
    pub fn content(&self) -> io::Result<Content> {
        Ok(match self.record()? {
            Some(record) if record.options.is_empty() => match fs::read_dir(self.data())?.next() {
                Some(_) => Content::Files(self.data()),
                None => Content::Nothing,
            },
            Some(_) | None => Content::Unknown,
        })
    }

    /// Creates the volume if there is none. Returns its settings, and a lock that keeps others from creating or filling
    /// it at the same time.
    pub fn provide(
        &self,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> io::Result<(VolumeRecord, File)> {
        fs::create_dir_all(&self.0)?;
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(self.0.join("lock"))?;
        flock(&lock, FlockOperation::LockExclusive)?;
        match self.record() {
            Ok(Some(record)) => return Ok((record, lock)),
            Ok(None) => {}
            // The volume may be on other storage, for which an empty directory must not stand in.
            Err(error) if is_corrupt(&error) && !options.is_empty() => {}
            Err(error) => return Err(io::Error::other(format!("{error}; remove the volume and create it again"))),
        }
        fs::create_dir_all(self.data())?;
        let record = VolumeRecord { labels: labels.clone(), created: wall_now(), options: options.clone() };
        write_json_durably(&self.0.join(RECORD), &record)?;
        Ok((record, lock))
    }

    /// Gives the volume the options that a mount names, if it has others. Fails if that would hide files of this node.
    pub fn follow(&self, record: VolumeRecord, options: &BTreeMap<String, String>) -> io::Result<VolumeRecord> {
        if options.is_empty() || record.options == *options {
            return Ok(record);
        }
        if record.options.is_empty() && self.has_files()? {
            let text = "the volume has files on this node, which its new options would hide; use another name for it";
            return Err(io::Error::other(text));
        }
        let record = VolumeRecord { options: options.clone(), ..record };
        write_json_durably(&self.0.join(RECORD), &record).map(|()| record)
    }

    /// Reads the settings; `None` for a volume that is incomplete, and that no container uses yet. One with files is a
    /// directory of this node, whatever has become of its record.
    fn record(&self) -> io::Result<Option<VolumeRecord>> {
        match read_json(&self.0.join(RECORD)) {
            Ok(None) if self.has_files()? => Ok(Some(VolumeRecord::default())),
            Err(error) if is_corrupt(&error) && self.has_files()? => Ok(Some(VolumeRecord::default())),
            record => record,
        }
    }

    fn has_files(&self) -> io::Result<bool> {
        match fs::read_dir(self.data()) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            entries => Ok(entries?.next().transpose()?.is_some()),
        }
    }
}

#[async_trait]
impl Volumes for Storage {
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        let directory = self.data_dir.join(DIRECTORY);
        blocking("failed to list volumes", move || list_volumes(&directory, sizes)).await
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        let what = "failed to remove the volume";
        let volumes = self.data_dir.join(DIRECTORY);
        let containers = self.containers.clone();
        let name = name.to_owned();
        let taken = {
            // With this lock, no container with the volume is prepared meanwhile. Deleting its files may take minutes,
            // so that happens later.
            let _choosing = self.choosing.lock().await;
            blocking(what, move || take_volume(&volumes, &containers, &name)).await?
        };
        match taken {
            Ok(doomed) => blocking(what, move || Ok(discard(&doomed))).await.map(|_| VolumeRemoval::Removed),
            Err(reason) => Ok(reason),
        }
    }

    async fn create_volume(&self, name: &str, settings: &VolumeSettings) -> Result<VolumeInfo, DriverError> {
        Device::parse(&settings.options).map_err(|error| DriverError::Invalid(format!("create {name}: {error}")))?;
        validate_volume_name(name).map_err(|error| DriverError::Invalid(error.to_string()))?;
        let volume = VolumeDir(self.data_dir.join(DIRECTORY).join(name));
        let name = name.to_owned();
        let settings = settings.clone();
        let _choosing = self.choosing.lock().await;
        let create = move || {
            let (VolumeRecord { labels, created, options }, _) = volume.provide(&settings.labels, &settings.options)?;
            let settings = VolumeSettings { labels, options };
            Ok(VolumeInfo { name, settings, created, path: volume.data(), bytes: None, written: None })
        };
        blocking("failed to create the volume", create).await
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        let volumes = self.data_dir.join(DIRECTORY);
        let containers = self.containers.clone();
        let list = move || {
            let mut users = Vec::new();
            for (directory, bundle) in bundle::list(&containers)? {
                let named = bundle.volumes.values().filter(|volume| volume.0.parent() == Some(&volumes));
                let named = named.filter_map(|volume| Some(volume.0.file_name()?.to_str()?.to_owned()));
                let has_ended = match read_state(&directory) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // removed since it was listed
                    life => match (life?, &bundle.standing) {
                        (Life::Ended(record), Some(standing)) => !standing.restarts_after(record.code),
                        (Life::Created, Some(_)) | (Life::Ended(_), None) => true,
                        (Life::Created | Life::Running(_), _) => false,
                    },
                };
                users.push(VolumeUser {
                    volumes: named.collect(),
                    container: bundle.container_id,
                    task: bundle.standing.is_none().then_some(bundle.plan.task),
                    name: bundle.plan.name,
                    has_ended,
                });
            }
            users.retain(|user| !user.volumes.is_empty());
            Ok(users)
        };
        blocking("failed to list containers", list).await
    }
}

/// Moves a volume out of the directory of all volumes, whole or not at all. Returns the new place of its files, or the
/// reason why it stays. Files that are not deleted there are cleaned up with leftovers of containers, at the next start
/// at the latest.
fn take_volume(volumes: &Path, containers: &Path, name: &str) -> io::Result<Result<PathBuf, VolumeRemoval>> {
    // A client's text becomes a part of a path only if it is the name of an existing volume.
    let found = list_volumes(volumes, false)?.into_iter().find(|volume| volume.name == name);
    let Some(volume) = found.map(|volume| VolumeDir(volumes.join(volume.name))) else {
        return Ok(Err(VolumeRemoval::Missing));
    };
    let has_it = |bundle: &Bundle| bundle.volumes.values().any(|used| *used == volume);
    let users = bundle::list_all(containers)?.into_iter().map(|(_, bundle)| bundle).filter(has_it);
    let users: Vec<String> = users.map(|bundle| bundle.container_id).collect();
    if !users.is_empty() {
        return Ok(Err(VolumeRemoval::InUse(users)));
    }
    let since = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let doomed = containers.join(format!("removed-volume-{since}"));
    fs::rename(&volume.0, &doomed)?;
    Ok(Ok(doomed))
}

fn list_volumes(directory: &Path, sizes: bool) -> io::Result<Vec<VolumeInfo>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        let volume = VolumeDir(entry.path());
        let record = volume.record().or_else(|error| match is_corrupt(&error) {
            true => Ok(Some(VolumeRecord::default())), // so that it can be removed
            false => Err(error),
        });
        let Some(VolumeRecord { labels, created, options }) = record? else { continue };
        let settings = VolumeSettings { labels, options };
        let volume = VolumeInfo { name, settings, created, path: volume.data(), bytes: None, written: None };
        found.push(if sizes { volume.measured()? } else { volume });
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

/// Returns the directories of a container's volumes, by mount target. `container` is the container's own directory.
pub fn resolve(mounts: &[Mount], data_dir: &Path, container: &Path) -> BTreeMap<String, VolumeDir> {
    let volumes = mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    volumes
        .enumerate()
        .map(|(number, mount)| {
            let place = match mount.source.as_str() {
                "" => container.join(DIRECTORY).join(number.to_string()),
                name => data_dir.join(DIRECTORY).join(name),
            };
            (mount.target.clone(), VolumeDir(place))
        })
        .collect()
}

/// Returns true for the devices that every container has: null, zero, full, random and urandom. People mount
/// `/dev/null` to hide a file. Source: Linux, `devices.txt`.
pub fn is_common_device(status: &rustix::fs::Stat) -> bool {
    use rustix::fs::{FileType, major, minor};

    FileType::from_raw_mode(status.st_mode) == FileType::CharacterDevice
        && matches!((major(status.st_rdev), minor(status.st_rdev)), (1, 3 | 5 | 7 | 8 | 9))
}

/// Checks that this node can provide the mounts of a container.
pub fn check(plan: &ContainerPlan) -> Result<(), DriverError> {
    make_sources(plan)?;
    for mount in &plan.spec.mounts {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let device = driver.map(|driver| Device::parse(&driver.options)).transpose();
        device.map_err(|error| DriverError::Invalid(format!("create {}: {error}", mount.source)))?;
    }
    for mount in plan.spec.mounts.iter().filter(|mount| mount.kind == MountKind::Bind) {
        match mount.bind_options.clone().unwrap_or_default().propagation {
            Propagation::Shared | Propagation::Rshared => {
                return Err(DriverError::Refused(format!(
                    "a bind mount that passes mounts back to the node (at {}) is not supported by the embedded driver yet",
                    mount.target
                )));
            }
            Propagation::Unset
            | Propagation::Private
            | Propagation::Rprivate
            | Propagation::Slave
            | Propagation::Rslave => {}
        }
        let kind = fs::metadata(&mount.source).map(|status| status.file_type());
        let is_common = rustix::fs::stat(&mount.source).is_ok_and(|status| is_common_device(&status));
        if !is_common && kind.is_ok_and(|kind| kind.is_char_device() || kind.is_block_device()) {
            return Err(DriverError::Refused(format!(
                "bind mounts of devices ({}) are not supported by the embedded driver yet",
                mount.source
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(empty.provide(&none, &none).is_err(), "it may have been on other storage");
    }

    #[test]
    fn new_options_count_unless_they_would_hide_files() {
        let temporary = tempfile::tempdir().unwrap();
        let volume = VolumeDir(temporary.path().to_owned());
        let options = |device: &str| BTreeMap::from([("device".to_owned(), device.to_owned())]);
        let (plain, _) = volume.provide(&BTreeMap::new(), &BTreeMap::new()).unwrap();
        let first = volume.follow(plain.clone(), &options(":/a")).unwrap();
        assert_eq!(volume.follow(first, &options(":/b")).unwrap().options, options(":/b"));
        fs::write(volume.data().join("table"), "orders").unwrap();
        assert!(volume.follow(plain, &options(":/a")).is_err());
    }

    #[test]
    fn volumes_without_a_name_are_their_containers() {
        let volume = |source: &str, target: &str| Mount {
            kind: MountKind::Volume,
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        };
        let mounts = [volume("", "/a"), volume("shared", "/b"), volume("", "/c")];
        let places = resolve(&mounts, Path::new("/data"), Path::new("/data/containers/1"));
        let places: Vec<_> =
            places.iter().map(|(target, place)| (target.as_str(), place.0.to_str().unwrap())).collect();
        let want = [
            ("/a", "/data/containers/1/volumes/0"),
            ("/b", "/data/volumes/shared"),
            ("/c", "/data/containers/1/volumes/2"),
        ];
        assert_eq!(places, want);
    }

    #[test]
    fn a_volume_is_taken_away_whole_if_it_is_one() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = directory.path().join("volumes");
        let containers = directory.path().join("containers");
        fs::create_dir(&containers).unwrap();
        fs::create_dir_all(volumes.join("a/_data/b")).unwrap();
        let record = VolumeRecord { labels: BTreeMap::new(), created: WallTime(7), options: BTreeMap::new() };
        shoal_images::fs::write_json(&volumes.join("a").join(RECORD), &record).unwrap();
        for name in ["../volumes/a", "..", "b"] {
            assert_eq!(take_volume(&volumes, &containers, name).unwrap(), Err(VolumeRemoval::Missing), "{name}");
        }
        let taken = take_volume(&volumes, &containers, "a").unwrap().unwrap();
        assert!(taken.join("_data/b").is_dir() && taken.parent() == Some(&containers));
        assert_eq!(fs::read_dir(&volumes).unwrap().count(), 0);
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
            shoal_images::fs::write_json(&directory.path().join(name).join(RECORD), &record).unwrap();
        }
        let found = list_volumes(directory.path(), true).unwrap();
        let names: Vec<_> = found.iter().map(|volume| (volume.name.as_str(), volume.created, volume.bytes)).collect();
        assert_eq!(names, [("a", WallTime(7), Some(0)), ("b", WallTime(7), Some(0))]);
        assert_eq!(found[0].settings.labels["k"], "v");
    }
}

//! Named volumes. `volumes/<name>/` contains `_data`, which is mounted, and `volume.json` with the volume's settings.
//!
//! The first container that names a volume creates it, unless a user did. It is kept until a user removes it. Anonymous
//! volumes have the same layout in their container's directory, and are removed with it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_control::task::ContainerPlan;
use shoal_fs::{is_corrupt, read_json, write_json_durably};
use shoal_protocol::WallTime;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::MountKind;

use self::device::Device;
use crate::clock::wall_now;
use crate::driver::{DriverError, create_bind_sources};

pub mod device;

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

/// The content of a volume, as far as it is known without mounting anything.
pub enum Content {
    /// Files, in this directory.
    Files(PathBuf),
    /// No files, so the next container copies those of its image there.
    Empty,
    /// The volume has not arrived yet, or is on other storage.
    Unknown,
}

impl VolumeDir {
    /// Returns the directory that is mounted into containers.
    pub fn data(&self) -> PathBuf {
        self.0.join("_data")
    }

    /// Returns the content of the volume without creating anything.
    pub fn content(&self) -> io::Result<Content> {
        let is_local = self
            .record()?
            .is_some_and(|record| record.options.is_empty());
        if !is_local {
            return Ok(Content::Unknown);
        }

        Ok(match fs::read_dir(self.data())?.next() {
            Some(_) => Content::Files(self.data()),
            None => Content::Empty,
        })
    }

    /// Creates the volume if it does not exist. Returns its settings, and a lock that prevents others from creating or
    /// filling it at the same time.
    pub fn provide(
        &self,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> io::Result<(VolumeRecord, File)> {
        fs::create_dir_all(&self.0)?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(self.0.join("lock"))?;
        lock.lock()?;

        match self.record() {
            Ok(Some(record)) => return Ok((record, lock)),
            Ok(None) => {}
            // The volume may be on other storage, which an empty directory must not replace.
            Err(error) if is_corrupt(&error) && !options.is_empty() => {}
            Err(error) => {
                return Err(io::Error::other(format!(
                    "{error}; remove the volume and create it again"
                )));
            }
        }

        fs::create_dir_all(self.data())?;
        let record = VolumeRecord {
            labels: labels.clone(),
            created: wall_now(),
            options: options.clone(),
        };
        write_json_durably(&self.0.join(RECORD), &record)?;
        Ok((record, lock))
    }

    /// Replaces the volume's options with those of a mount. Fails if that would hide local files.
    pub fn update_options(
        &self,
        record: VolumeRecord,
        options: &BTreeMap<String, String>,
    ) -> io::Result<VolumeRecord> {
        if options.is_empty() || record.options == *options {
            return Ok(record);
        }
        if record.options.is_empty() && self.has_files()? {
            let text = "the volume has files on this node, which its new options would hide; use another name for it";
            return Err(io::Error::other(text));
        }

        let record = VolumeRecord {
            options: options.clone(),
            ..record
        };
        write_json_durably(&self.0.join(RECORD), &record)?;
        Ok(record)
    }

    /// Reads the settings; `None` for an incomplete volume, which no container uses yet. A volume with files counts as
    /// a local directory even if its record is missing or corrupt.
    pub(super) fn record(&self) -> io::Result<Option<VolumeRecord>> {
        match read_json(&self.0.join(RECORD)) {
            Ok(None) if self.has_files()? => Ok(Some(VolumeRecord::default())),
            Err(error) if is_corrupt(&error) && self.has_files()? => {
                Ok(Some(VolumeRecord::default()))
            }
            record => record,
        }
    }

    fn has_files(&self) -> io::Result<bool> {
        match fs::read_dir(self.data()) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Ok(false)
            }
            entries => Ok(entries?.next().transpose()?.is_some()),
        }
    }
}

/// Returns the directories of a container's volumes, by mount target. `container` is the container's own directory.
pub fn resolve(mounts: &[Mount], data_dir: &Path, container: &Path) -> BTreeMap<String, VolumeDir> {
    let volumes = mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Volume);
    volumes
        .enumerate()
        .map(|(number, mount)| {
            let directory = match mount.source.as_str() {
                "" => container.join(DIRECTORY).join(number.to_string()),
                name => data_dir.join(DIRECTORY).join(name),
            };
            (mount.target.clone(), VolumeDir(directory))
        })
        .collect()
}

/// Checks that this node can provide the mounts of a container.
pub fn check(plan: &ContainerPlan) -> Result<(), DriverError> {
    create_bind_sources(plan)?;

    for mount in &plan.spec.mounts {
        if let Some(options) = &mount.volume_options
            && let Some(driver) = &options.driver_config
            && let Err(error) = Device::parse(&driver.options)
        {
            return Err(DriverError::Invalid(format!(
                "create {}: {error}",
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
    fn new_options_count_unless_they_would_hide_files() {
        let temporary = tempfile::tempdir().unwrap();
        let volume = VolumeDir(temporary.path().to_owned());
        let options = |device: &str| BTreeMap::from([("device".to_owned(), device.to_owned())]);
        let (plain, _) = volume.provide(&BTreeMap::new(), &BTreeMap::new()).unwrap();
        let first = volume
            .update_options(plain.clone(), &options(":/a"))
            .unwrap();
        assert_eq!(
            volume
                .update_options(first, &options(":/b"))
                .unwrap()
                .options,
            options(":/b")
        );
        fs::write(volume.data().join("table"), "orders").unwrap();
        assert!(volume.update_options(plain, &options(":/a")).is_err());
    }

    #[test]
    fn anonymous_volumes_are_in_their_containers_directory() {
        let volume = |source: &str, target: &str| Mount {
            kind: MountKind::Volume,
            source: source.to_owned(),
            target: target.to_owned(),
            ..Mount::default()
        };
        let mounts = [volume("", "/a"), volume("shared", "/b"), volume("", "/c")];
        let directories = resolve(&mounts, Path::new("/data"), Path::new("/data/containers/1"));
        let directories: Vec<_> = directories
            .iter()
            .map(|(target, directory)| (target.as_str(), directory.0.to_str().unwrap()))
            .collect();
        let want = [
            ("/a", "/data/containers/1/volumes/0"),
            ("/b", "/data/volumes/shared"),
            ("/c", "/data/containers/1/volumes/2"),
        ];
        assert_eq!(directories, want);
    }
}

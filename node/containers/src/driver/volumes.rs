//! The interface to a node's named volumes, which all drivers with volumes implement.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
pub use shoal_protocol::volume::LABEL_ANONYMOUS;
use shoal_protocol::{TaskId, WallTime};

use super::DriverError;

/// Management of a node's named volumes.
#[async_trait]
pub trait Volumes: Send + Sync + 'static {
    /// Lists the volumes, ordered by name. With `sizes` it adds up the sizes of their files.
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError>;

    /// Creates an empty volume and returns it. If a volume with that name exists, returns it unchanged.
    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError>;

    /// Removes a volume with its data, unless a container uses it. Exited containers count, too.
    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError>;

    /// Lists the containers that use named volumes, including those that have exited.
    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError>;

    /// Lists the containers that can write to a named volume and have not exited, including those not yet started.
    async fn volume_writers(&self) -> Result<Vec<VolumeWriter>, DriverError> {
        Err(DriverError::Refused(
            "this driver's containers have no cgroups".to_owned(),
        ))
    }

    /// Returns the cgroups of the running containers that can write to any of these volumes, for the freezer.
    async fn writer_cgroups(
        &self,
        _volumes: &BTreeSet<String>,
    ) -> Result<Vec<String>, DriverError> {
        Err(DriverError::Refused(
            "this driver cannot freeze containers".to_owned(),
        ))
    }
}

/// A named volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeInfo {
    pub name: String,
    pub settings: VolumeSettings,
    pub created: WallTime,
    /// The directory that is mounted into containers.
    pub path: PathBuf,
    /// Disk usage of its files in bytes; `None` if it was not requested.
    pub bytes: Option<u64>,
    /// Latest modification time of its files; `None` if the volume is empty or sizes were not requested.
    pub written: Option<WallTime>,
}

impl VolumeInfo {
    /// Returns the volume with its disk usage and latest modification time filled in.
    pub fn measured(self) -> io::Result<Self> {
        let DiskUsage { bytes, written } = measure(&self.path)?;
        Ok(Self {
            bytes: Some(bytes),
            written,
            ..self
        })
    }
}

/// The settings with which a volume is created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    pub labels: BTreeMap<String, String>,
    /// Options of Docker's `local` driver for mounting other storage. Empty means that the files are in a directory of
    /// this node.
    pub options: BTreeMap<String, String>,
}

/// A container that uses named volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeUser {
    /// Identifier of 64 hexadecimal digits.
    pub container: String,
    /// The task of the container; `None` if a user runs it outside of the cluster.
    pub task: Option<TaskId>,
    /// Name of the container. For a task it is the task's name, which includes its identifier.
    pub name: String,
    /// True if the container has exited.
    pub has_ended: bool,
    /// Names of the volumes that it uses.
    pub volumes: BTreeSet<String>,
}

/// A container that can write to named volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeWriter {
    /// The task of the container; `None` if a user runs it outside of the cluster.
    pub task: Option<TaskId>,
    /// The name by which [`crate::embedded::cgroup::find_by_name`] finds its cgroup while it is running.
    pub cgroup_name: String,
    /// Names of those volumes.
    pub volumes: BTreeSet<String>,
}

/// The result of removing a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeRemoval {
    /// The volume and its data were removed.
    Removed,
    /// There is no volume of that name.
    Missing,
    /// Containers with these identifiers use the volume.
    InUse(Vec<String>),
}

/// The disk usage of a directory, and the latest modification time in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct DiskUsage {
    bytes: u64,
    written: Option<WallTime>,
}

/// Returns the disk usage of a directory in bytes. A file with several hard links counts once. Entries that disappear
/// during the walk are skipped.
pub fn tree_bytes(directory: &Path) -> io::Result<u64> {
    measure(directory).map(|measured| measured.bytes)
}

fn measure(directory: &Path) -> io::Result<DiskUsage> {
    const BLOCK_BYTES: u64 = 512; // the unit of `blocks` on every file system

    let mut usage = DiskUsage::default();
    let mut hard_linked = BTreeSet::new();
    let mut pending: Vec<PathBuf> = vec![directory.to_owned()];

    while let Some(path) = pending.pop() {
        let entries = match fs::read_dir(&path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // Skip directories that are nested too deeply for a path, so that the others still count.
            Err(error) if error.kind() == io::ErrorKind::InvalidFilename => continue,
            Err(error) => return Err(error),
        };

        for entry in entries {
            let entry = entry?;
            let status = match entry.metadata() {
                Ok(status) => status,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };

            usage.written = usage.written.max(modified(&status));
            if status.is_dir() {
                pending.push(entry.path());
            } else if status.nlink() > 1 && !hard_linked.insert((status.dev(), status.ino())) {
                continue;
            }
            usage.bytes += status.blocks() * BLOCK_BYTES;
        }
    }
    Ok(usage)
}

fn modified(status: &fs::Metadata) -> Option<WallTime> {
    let since_epoch = status.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_nanos()).ok().map(WallTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_several_links_is_counted_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        assert_eq!(tree_bytes(&path("nosuch")).unwrap(), 0);
        fs::create_dir(path("below")).unwrap();
        fs::write(path("below/file"), vec![1; 100_000]).unwrap();
        let before = tree_bytes(directory.path()).unwrap();
        assert!((100_000..400_000).contains(&before), "{before}");
        fs::hard_link(path("below/file"), path("again")).unwrap();
        std::os::unix::fs::symlink("/", path("everything")).unwrap();
        assert_eq!(tree_bytes(directory.path()).unwrap(), before);

        let later = UNIX_EPOCH + std::time::Duration::from_secs(4_000_000_000);
        fs::File::open(path("below/file"))
            .unwrap()
            .set_modified(later)
            .unwrap();
        assert_eq!(
            measure(directory.path()).unwrap().written,
            Some(WallTime(4_000_000_000_000_000_000))
        );
        let empty = tempfile::tempdir().unwrap();
        assert_eq!(measure(empty.path()).unwrap(), DiskUsage::default());
    }
}

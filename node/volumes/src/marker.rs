//! The marker of a volume: a file next to its `_data` directory, which no container sees.
//!
//! Both drivers remove the directory above `_data` with the volume, so a new volume of the same name has no marker.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_containers::driver::volumes::VolumeInfo;
use shoal_fs::{is_corrupt, is_disk_failure, read_json, swap_json_durably, write_json_durably};
use shoal_protocol::volume::{Identity, StandbyCopy};
use shoal_protocol::{NodeId, WallTime};

use crate::error::Context;

const FILE: &str = "shoal-identity.json";

/// Label of the hidden volume that holds a copy. Its value is the name of the original.
pub(crate) const LABEL_COPY: &str = "shoal.standby-copy";

/// Describes the files of a volume. The default says nothing about them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Marker {
    /// The identity of an ordinary volume.
    pub(crate) identity: Option<Identity>,
    /// For a standby copy, the state of its files once its journal is applied.
    pub(crate) copy: Option<StandbyCopy>,
    /// Number of the generation's last replication cycle. A volume with a lower number than its copy was rolled back.
    pub(crate) sequence: u64,
    /// During a promotion: the inode of the copy's directory, and the volume's identity once that is its `_data`.
    pub(crate) promoting: Option<(u64, Identity)>,
    /// While the files are being set aside: the inode of their directory. The marker is invalid once `_data` has a
    /// different inode.
    pub(crate) leaving: Option<u64>,
    /// For a standby copy, the time of its files while its journal is not applied.
    pub(crate) applied: Option<WallTime>,
    /// For a standby copy, the node that received it. A machine has a different node ID in each cluster.
    pub(crate) keeper: Option<NodeId>,
    /// The time at which a promotion gave the volume its files.
    pub(crate) promoted: Option<WallTime>,
}

impl Marker {
    pub(crate) fn of_volume(identity: Identity) -> Self {
        Self {
            identity: Some(identity),
            ..Self::default()
        }
    }
}

/// Returns the name of the hidden volume that holds a volume's copy. It is a hash, because the original name may
/// already have the maximum length.
pub fn copy_name(name: &str) -> String {
    format!("standby-{}", hex::encode(&Sha256::digest(name)[..16]))
}

/// Returns the name of the original if a volume holds a standby copy.
pub(crate) fn original_of(volume: &VolumeInfo) -> Option<&String> {
    volume
        .settings
        .labels
        .get(LABEL_COPY)
        .filter(|name| volume.name == copy_name(name))
}

/// Returns the directory that belongs to the volume whose files are in `data`. Volumes of plugins have none.
pub(crate) fn home(data: &Path) -> io::Result<&Path> {
    match data.parent() {
        Some(home) if data.ends_with("_data") => Ok(home),
        Some(_) | None => Err(io::Error::other(format!(
            "{} is not a volume of the local driver",
            data.display()
        ))),
    }
}

/// Reads a marker. A corrupt marker is treated as missing. A disk failure is an error, because otherwise the disk's
/// volumes would count as removed.
pub(crate) fn read(data: &Path) -> io::Result<Marker> {
    let Ok(home) = home(data) else {
        return Ok(Marker::default());
    };
    let marker: Marker = match read_json(&home.join(FILE)) {
        Err(error) if is_corrupt(&error) && !is_disk_failure(&error) => Marker::default(),
        result => result
            .context("read the marker of", data)?
            .unwrap_or_default(),
    };

    if let Some(inode) = marker.leaving
        && fs::metadata(data)?.ino() != inode
    {
        return Ok(Marker::default());
    }
    Ok(marker)
}

pub(crate) fn write(data: &Path, marker: Marker) -> io::Result<()> {
    write_json_durably(&home(data)?.join(FILE), &marker).context("write the marker of", data)
}

/// Replaces a marker, as each replication cycle does. This works on a full disk, when a current copy matters most.
pub(crate) fn replace(data: &Path, marker: Marker) -> io::Result<()> {
    swap_json_durably(&home(data)?.join(FILE), &marker).context("write the marker of", data)
}

/// Removes a marker durably. Call this before removing the files. It works on a full disk.
pub(crate) fn remove(data: &Path) -> io::Result<()> {
    let Ok(home) = home(data) else { return Ok(()) };
    match fs::remove_file(home.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| File::open(home)?.sync_all())
            .context("remove the marker of", data),
    }
}

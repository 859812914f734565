//! The marker of a volume: a file beside its `_data` directory, which no container sees.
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

/// What the files of a volume are. The default says nothing about them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Marker {
    /// The identity of an ordinary volume.
    pub(crate) identity: Option<Identity>,
    /// For a standby copy, what its files and its journal add up to.
    pub(crate) copy: Option<StandbyCopy>,
    /// Number of the generation's last round. A volume with a lower one than its copy was put back in time.
    pub(crate) sequence: u64,
    /// During a promotion: the inode of the copy's directory, and the volume's identity once that is its `_data`.
    pub(crate) promoting: Option<(u64, Identity)>,
    /// While the files are set aside: the inode of their directory. The marker is void once `_data` is another one.
    pub(crate) leaving: Option<u64>,
    /// For a standby copy, the time of its files while its journal is not applied.
    pub(crate) applied: Option<WallTime>,
    /// For a standby copy, the node that received it. A machine is another node in each cluster.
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

/// Returns the name of the hidden volume that holds the copy of a volume, whose own name may be of the greatest length.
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

/// Returns the directory that belongs to the volume with the files `data`. Plugins' volumes have none.
pub(crate) fn home(data: &Path) -> io::Result<&Path> {
    let home = data.parent().filter(|_| data.ends_with("_data"));
    home.ok_or_else(|| {
        io::Error::other(format!(
            "{} is not a volume of the local driver",
            data.display()
        ))
    })
}

/// Reads a marker. A corrupt one vouches for nothing, like a missing one. A failed disk is an error, or its volumes
/// would count as removed.
pub(crate) fn read(data: &Path) -> io::Result<Marker> {
    match home(data).map_or(Ok(None), |home| read_json(&home.join(FILE))) {
        Err(error) if is_corrupt(&error) && !is_disk_failure(&error) => Ok(Marker::default()),
        Ok(Some(Marker {
            leaving: Some(inode),
            ..
        })) if fs::metadata(data)?.ino() != inode => Ok(Marker::default()),
        marker => marker
            .map(Option::unwrap_or_default)
            .context("read the marker of", data),
    }
}

pub(crate) fn write(data: &Path, marker: Marker) -> io::Result<()> {
    write_json_durably(&home(data)?.join(FILE), &marker).context("write the marker of", data)
}

/// Replaces a marker, as each round does. That works on a full disk, when a current copy matters most.
pub(crate) fn replace(data: &Path, marker: Marker) -> io::Result<()> {
    swap_json_durably(&home(data)?.join(FILE), &marker).context("write the marker of", data)
}

/// Removes a marker durably. This has to come before the files are removed, and works on a full disk.
pub(crate) fn remove(data: &Path) -> io::Result<()> {
    let Ok(home) = home(data) else { return Ok(()) };
    match fs::remove_file(home.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| File::open(home)?.sync_all())
            .context("remove the marker of", data),
    }
}

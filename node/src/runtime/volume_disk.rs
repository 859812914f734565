//! Detects that the file system with the node's volumes is not mounted.
//!
//! Its mount point is then an empty directory, in which each database would start over without its data.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// The directory of the embedded driver's volumes, in the data directory.
const VOLUMES: &str = "volumes";

/// The file in the data directory that records that the volumes had their own file system.
const MARKER: &str = "volumes-need-mount";

/// The volumes had a file system of their own, and it is missing.
#[derive(Debug, thiserror::Error)]
#[error(
    "the file system with this node's volumes is not mounted at {}; mount it, or delete {} to continue without them",
    volumes.display(), marker.display()
)]
pub(super) struct NotMounted {
    volumes: PathBuf,
    marker: PathBuf,
}

/// Fails if the volumes were on a file system of their own at the last start, and their directory is empty now.
pub(super) fn check(data_dir: &Path) -> Result<(), NotMounted> {
    let volumes = data_dir.join(VOLUMES);
    let marker = data_dir.join(MARKER);

    if is_on_other_mount(&volumes, data_dir) {
        if !marker.exists()
            && let Err(error) = shoal_fs::write_json_durably(&marker, &true)
        {
            tracing::warn!(%error, "failed to record that the volumes have a file system of their own");
        }
        return Ok(());
    }
    if !marker.exists() {
        return Ok(());
    }

    // An unmounted mount point is empty, so any content means that the operator has moved the volumes here.
    let has_volumes = fs::read_dir(&volumes).is_ok_and(|mut entries| entries.next().is_some());
    if !has_volumes {
        return Err(NotMounted { volumes, marker });
    }

    tracing::info!("the volumes were moved to the file system of the data directory");
    let _ = fs::remove_file(marker);
    Ok(())
}

/// Returns true if two paths are on different mounts. Comparing devices would miss a bind mount, which has the device
/// of its source.
fn is_on_other_mount(path: &Path, parent: &Path) -> bool {
    match (mount_id(path), mount_id(parent)) {
        (Some(one), Some(other)) => one != other,
        _ => false,
    }
}

fn mount_id(path: &Path) -> Option<u64> {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    Some(found.stx_mnt_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_directory_does_not_stand_in_for_the_volumes_disk() {
        let data_dir = tempfile::tempdir().unwrap();
        let volumes = data_dir.path().join(VOLUMES);
        assert!(check(data_dir.path()).is_ok(), "a new node");

        std::os::unix::fs::symlink("/proc", &volumes).unwrap();
        assert!(check(data_dir.path()).is_ok(), "another file system");

        fs::remove_file(&volumes).unwrap();
        fs::create_dir(&volumes).unwrap();
        assert!(check(data_dir.path()).is_err(), "it is missing");

        fs::create_dir(volumes.join("db")).unwrap();
        assert!(
            check(data_dir.path()).is_ok(),
            "its volumes were copied back"
        );
        assert!(!data_dir.path().join(MARKER).exists());
    }
}

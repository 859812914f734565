//! Compares a container's files with its image and archives them, for `docker diff`, `commit` and `export`.
//!
//! Changes are found by comparing two overlay mounts, with and without the writable layer. Reading that layer alone is
//! not enough, because kernels differ in how they record renamed directories and changed owners. An unchanged file has
//! the same ctime in both mounts.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Dir, FileType, Stat, statat};

use shoal_images::archive::{is_gone, open_beneath, pack_directory, pack_layer};

use crate::driver::container_ops::{Change, ChangeKind};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::supervisor::rootfs::access::{current_files, image_files, is_init_layer_path};

/// Upper bound on the changes of a container, and on the entries of one directory.
const ENTRIES_MAX: usize = 1_000_000;

/// Upper bound on the bytes of all paths that have changed.
const PATHS_BYTES_MAX: usize = 128 << 20;

/// The metadata by which a changed file is detected.
#[derive(Debug, PartialEq, Eq)]
struct Fingerprint {
    mode: u32,
    owner: (u32, u32),
    /// Its size, and its ctime and mtime in nanoseconds.
    version: (i64, i64, i64),
}

/// Lists the changes of a container, each directory before its content.
pub(crate) fn list(directory: &BundleDir, bundle: &Bundle) -> io::Result<Vec<Change>> {
    let changes = compare(
        &image_files(directory, bundle)?,
        &current_files(directory, bundle)?,
    )?;
    ensure_not_removed(directory)?;
    Ok(changes)
}

/// Writes the changes of a container as a layer.
pub(crate) fn write_layer(
    directory: &BundleDir,
    bundle: &Bundle,
    out: impl Write,
) -> io::Result<()> {
    let current = current_files(directory, bundle)?;
    let changes = compare(&image_files(directory, bundle)?, &current)?;
    pack_layer(current, &changes, out)?;
    ensure_not_removed(directory)
}

/// Writes all files of a container as an archive.
pub(crate) fn write_all(directory: &BundleDir, bundle: &Bundle, out: impl Write) -> io::Result<()> {
    pack_directory(current_files(directory, bundle)?, Vec::new(), out)?;
    ensure_not_removed(directory)
}

/// Fails if the container was removed in the meantime, which would look as if it had deleted its files.
fn ensure_not_removed(directory: &BundleDir) -> io::Result<()> {
    if directory.0.exists() {
        Ok(())
    } else {
        Err(io::Error::other(
            "the container was removed while its files were being read",
        ))
    }
}

fn compare(image: &OwnedFd, current: &OwnedFd) -> io::Result<Vec<Change>> {
    let mut changes = BTreeMap::new();
    let mut bytes = 0;
    let mut pending = vec![Vec::new()];

    while let Some(directory) = pending.pop() {
        let before = entries(image, &directory)?;
        let after = entries(current, &directory)?;
        let deleted = before.keys().filter(|name| !after.contains_key(*name));

        for name in after.keys().chain(deleted) {
            let path = if directory.is_empty() {
                name.clone()
            } else {
                [&directory[..], name].join(&b'/')
            };
            if is_init_layer_path(&path) {
                continue;
            }
            if after.get(name).is_some_and(|fingerprint| {
                FileType::from_raw_mode(fingerprint.mode) == FileType::Directory
            }) {
                pending.push(path.clone());
            }

            let Some(kind) = change(&path, before.get(name), after.get(name)) else {
                continue;
            };
            bytes += path.len();
            if changes.len() >= ENTRIES_MAX || bytes > PATHS_BYTES_MAX {
                let limits =
                    format!("{ENTRIES_MAX} changes, or {PATHS_BYTES_MAX} bytes of changed paths");
                return Err(io::Error::other(format!(
                    "the container has more than {limits}"
                )));
            }

            mark_parents_modified(&mut changes, &path);
            changes.insert(path, kind);
        }
    }

    Ok(changes
        .into_iter()
        .map(|(path, kind)| Change { path, kind })
        .collect())
}

/// Adds the directories above a changed path. A layer needs them even if they look unchanged.
fn mark_parents_modified(changes: &mut BTreeMap<Vec<u8>, ChangeKind>, path: &[u8]) {
    for end in (0..path.len()).rev().filter(|end| path[*end] == b'/') {
        if changes.contains_key(&path[..end]) {
            break;
        }
        changes.insert(path[..end].to_vec(), ChangeKind::Modified);
    }
}

fn change(
    path: &[u8],
    before: Option<&Fingerprint>,
    after: Option<&Fingerprint>,
) -> Option<ChangeKind> {
    match (before, after) {
        (None, _) => Some(ChangeKind::Added),
        (_, None) => Some(ChangeKind::Deleted),
        (Some(before), Some(after)) => {
            // The init layer writes to `/etc`, so its times differ in every container.
            let is_same_version = before.version == after.version || path == b"etc";
            let is_same =
                is_same_version && (before.mode, before.owner) == (after.mode, after.owner);
            (!is_same).then_some(ChangeKind::Modified)
        }
    }
}

/// Returns the entries of a directory by name; none if the path is missing or is not a directory.
fn entries(root: &OwnedFd, path: &[u8]) -> io::Result<BTreeMap<Vec<u8>, Fingerprint>> {
    let mut entries = BTreeMap::new();
    let directory = match open_beneath(root, path) {
        Err(error) if is_gone(&error) => return Ok(entries),
        opened => opened?,
    };

    for entry in Dir::read_from(&directory)? {
        if entries.len() >= ENTRIES_MAX {
            return Err(io::Error::other(format!(
                "a directory has more than {ENTRIES_MAX} entries"
            )));
        }

        let name = entry?.file_name().to_bytes().to_vec();
        if matches!(&*name, b"." | b"..") {
            continue;
        }
        let status =
            match statat(&directory, &*name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
                Err(error) if is_gone(&error) => continue,
                status => status?,
            };
        entries.insert(name, fingerprint(&status));
    }
    Ok(entries)
}

fn fingerprint(status: &Stat) -> Fingerprint {
    let changed = to_nanos(status.st_ctime, status.st_ctime_nsec);
    let modified = to_nanos(status.st_mtime, status.st_mtime_nsec);
    Fingerprint {
        mode: status.st_mode,
        owner: (status.st_uid, status.st_gid),
        version: (status.st_size, changed, modified),
    }
}

fn to_nanos(seconds: i64, nanos: u64) -> i64 {
    seconds
        .wrapping_mul(1_000_000_000)
        .wrapping_add_unsigned(nanos)
}

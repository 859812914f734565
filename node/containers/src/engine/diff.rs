//! Finds the files in which a container differs from its image, for `docker diff` and `docker commit`.
//!
//! This compares what the container sees with what it saw at first. Its writable layer alone would not tell: kernels
//! note renamed directories and changed owners there in different ways. A file that nobody has changed is the same one
//! in both views, with the same change time. So is a directory, unless something below it has changed.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Dir, FileType, Stat, statat};

use super::bundle::{Bundle, BundleDir};
use super::pack::{is_gone, open_below, pack_layer};
use super::supervisor::access::{first_files, is_place, own_files};
use crate::driver::by_hand::{Change, ChangeKind};

/// Upper bound on the bytes of all paths that have changed.
const PATHS_BYTES_MAX: usize = 128 << 20;

/// Lists the changes of a container, each directory before its content.
pub(super) fn list(directory: &BundleDir, bundle: &Bundle) -> io::Result<Vec<Change>> {
    compare(&first_files(directory, bundle)?, &own_files(directory, bundle)?)
}

/// Writes the changes of a container as a layer.
pub(super) fn write_layer(directory: &BundleDir, bundle: &Bundle, out: impl Write) -> io::Result<()> {
    let now = own_files(directory, bundle)?;
    let changes = compare(&first_files(directory, bundle)?, &now)?;
    pack_layer(now, &changes, out)
}

fn compare(first: &OwnedFd, now: &OwnedFd) -> io::Result<Vec<Change>> {
    let (mut changes, mut bytes, mut left) = (Vec::new(), 0, vec![Vec::new()]);
    while let Some(directory) = left.pop() {
        let (before, after) = (entries(first, &directory)?, entries(now, &directory)?);
        let deleted = before.keys().filter(|name| !after.contains_key(*name)).map(|name| (name, None));
        for (name, status) in after.iter().map(|(name, status)| (name, Some(status))).chain(deleted) {
            let path = if directory.is_empty() { name.clone() } else { [&directory[..], name].join(&b'/') };
            let kind = match (before.get(name), status) {
                _ if is_place(&path) => continue,
                (Some(before), Some(after)) if is_same(before, after) => continue,
                (Some(_), Some(_)) => ChangeKind::Modified,
                (None, _) => ChangeKind::Added,
                (Some(_), None) => ChangeKind::Deleted,
            };
            bytes += path.len();
            if bytes > PATHS_BYTES_MAX {
                return Err(io::Error::other(format!("the names of its changes exceed {PATHS_BYTES_MAX} bytes")));
            }
            if status.is_some_and(|status| FileType::from_raw_mode(status.st_mode) == FileType::Directory) {
                left.push(path.clone());
            }
            changes.push(Change { path, kind });
        }
    }
    // Places are made in this directory, which so differs in every container.
    if !changes.iter().any(|change| change.path.starts_with(b"etc/")) {
        changes.retain(|change| change.path != b"etc" || change.kind != ChangeKind::Modified);
    }
    changes.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(changes)
}

/// Returns the entries of a directory by name; none if something else has this path, or nothing.
fn entries(root: &OwnedFd, path: &[u8]) -> io::Result<BTreeMap<Vec<u8>, Stat>> {
    let mut entries = BTreeMap::new();
    let directory = match open_below(root, path) {
        Err(error) if is_gone(&error) => return Ok(entries),
        opened => opened?,
    };
    for entry in Dir::read_from(&directory)? {
        let name = entry?.file_name().to_bytes().to_vec();
        match statat(&directory, &*name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
            _ if matches!(&*name, b"." | b"..") => {}
            Err(error) if is_gone(&error) => {}
            status => drop(entries.insert(name, status?)),
        }
    }
    Ok(entries)
}

fn is_same(one: &Stat, other: &Stat) -> bool {
    let marks = |of: &Stat| (of.st_ctime, of.st_ctime_nsec, of.st_mtime, of.st_mtime_nsec, of.st_mode, of.st_size);
    marks(one) == marks(other)
}

//! Merges an archive into a directory that containers write to, as if the user had made the same edits there.
//!
//! A record in the directory lists the contents of the previous archive. Only the differences between the two archives
//! are applied, so a file that a container has changed stays as it is until the user edits the same file. Even then it
//! is set aside, never overwritten or removed; a plan asks for those [conflicts](super::conflicts) beforehand. The record is written last, so the next merge completes an interrupted
//! one.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use rustix::fs::{FileType, Stat};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_protocol::spec::sent_files::{ENTRIES_MAX, MOUNT_POINT_MODE, UNPACKED_BYTES_MAX};
use tar::EntryType;

use super::directory::{Access, Directory};

/// File name of the record. It is stored in the volume, so it follows the volume through moves, copies and restores.
pub(super) const RECORD: &str = ".shoal-sent";
/// Maximum size of a record, which containers can replace. A larger one is treated as missing.
const RECORD_BYTES_MAX: u64 = 16 << 20;
/// Maximum total size of an archive's headers, in addition to the limit on its files.
const HEADER_BYTES_MAX: u64 = 64 << 20;
/// The entry of the directory itself.
pub(super) const ROOT: &str = ".";
/// An entry of each record that [`withdraw`] may act on. Versions before 0.7 skip it, as it is no path. They left the
/// files of an emptied directory in place, and a service may have come to rely on them.
const WITHDRAWABLE: &str = "/";

/// The entries of an archive by path.
pub(super) type Listing = BTreeMap<String, Entry>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Entry {
    Directory,
    File {
        bytes: u64,
        sha256: String,
        /// The read and execute permissions. Write permissions are left out, as they differ between checkouts.
        mode: u32,
    },
    Link {
        target: Vec<u8>,
    },
    MountPoint,
}

/// Unpacks an archive into an empty directory. Returns the path of what was sent: the directory, or its only file.
pub(super) fn into_empty(archive: &[u8], path: &Path) -> io::Result<PathBuf> {
    let new = list(archive)?;
    write_changes(archive, &Directory::open(path)?, &Listing::new(), &new)?;
    match new.keys().next() {
        Some(file) if !new.contains_key(ROOT) => Ok(path.join(file)),
        Some(_) | None => Ok(path.to_owned()),
    }
}

/// Applies the differences between an archive and the previous one to the directory of a volume.
pub(super) fn into_volume(archive: &[u8], path: &Path) -> io::Result<()> {
    let root = Directory::open(path)?;
    let (old, _) = read_record(&root)?;
    let mut new = list(archive)?;
    if old == new {
        return Ok(());
    }

    remove_deleted(&root, &old, &new)?;
    write_changes(archive, &root, &old, &new)?;

    root.sync()?;
    // Processes that copy or back up their directory must be able to read all of it.
    let access = Access {
        mode: 0o644,
        ..root.access()?
    };
    new.insert(WITHDRAWABLE.to_owned(), Entry::Directory);
    root.write_file(RECORD, &serde_json::to_vec(&new)?[..], access)
}

/// Returns a volume to its state before any archive: removes the files that were sent, unless a container has changed
/// them, and puts back those that they had displaced.
pub(super) fn withdraw(path: &Path) -> io::Result<()> {
    let root = Directory::open(path)?;
    let (sent, is_withdrawable) = read_record(&root)?;
    if !is_withdrawable {
        return Ok(());
    }

    tracing::info!(volume = %path.display(), "removing the sent files from a volume, as its mount has none");
    remove_deleted(&root, &sent, &Listing::new())?;
    for path in sent.keys().filter(|path| *path != ROOT) {
        if let Some((parent, name)) = find_parent(&root, path)? {
            parent.put_back(name)?;
        }
    }

    root.sync()?;
    root.remove_file(RECORD)
}

/// Returns the entries of the previous archive, and whether the record has [`WITHDRAWABLE`].
pub(super) fn read_record(root: &Directory) -> io::Result<(Listing, bool)> {
    let mut record = Vec::new();
    if let Some(file) = root.file(RECORD)? {
        file.take(RECORD_BYTES_MAX).read_to_end(&mut record)?;
    }

    // Without a record, every file that differs from the archive's is set aside, so nothing is lost.
    let mut listing: Listing = serde_json::from_slice(&record).unwrap_or_default();
    let is_withdrawable = listing.contains_key(WITHDRAWABLE);
    listing.retain(|path, _| is_inside(path));
    Ok((listing, is_withdrawable))
}

fn open(archive: &[u8]) -> tar::Archive<impl Read> {
    let plain = MultiGzDecoder::new(archive).take(UNPACKED_BYTES_MAX + HEADER_BYTES_MAX);
    let mut series = tar::Archive::new(plain);
    series.set_ignore_zeros(true); // zeros end each archive of a series
    series
}

/// Checks an archive and lists its entries.
pub(super) fn list(archive: &[u8]) -> io::Result<Listing> {
    let mut listing = Listing::new();
    for item in open(archive).entries()? {
        let mut item = item?;
        let path = path_of(&item)?;
        let mode = item.header().mode()?;

        let entry = match item.header().entry_type() {
            EntryType::Directory | EntryType::Regular if mode == MOUNT_POINT_MODE => {
                Entry::MountPoint
            }
            EntryType::Directory => Entry::Directory,
            EntryType::Regular if path != ROOT => Entry::File {
                bytes: item.size(),
                sha256: sha256(&mut item)?,
                mode: mode & 0o555,
            },
            // A link that is sent on its own would be followed when it is mounted.
            EntryType::Symlink if path != ROOT && listing.contains_key(ROOT) => Entry::Link {
                target: item.link_name_bytes().unwrap_or_default().into_owned(),
            },
            _ => return Err(invalid(format!("{path} has an unsupported file type"))),
        };

        if listing.len() > ENTRIES_MAX || listing.insert(path, entry).is_some() {
            return Err(invalid(format!(
                "it has a duplicate path or more than {ENTRIES_MAX} entries"
            )));
        }
    }
    Ok(listing)
}

/// Removes the entries that only the old archive has, unless a container has changed them.
fn remove_deleted(root: &Directory, old: &Listing, new: &Listing) -> io::Result<()> {
    // In reverse order, the entries of a directory come before the directory itself.
    for (path, entry) in old.iter().rev() {
        if path == ROOT || new.contains_key(path) || is_below_mount_point(path, new) {
            continue;
        }
        let Some((parent, name)) = find_parent(root, path)? else {
            continue;
        };

        if *entry == Entry::Directory {
            parent.remove_if_empty(name)?;
        } else if has_content(&parent, name, entry)? {
            parent.remove_file(name)?;
        }
    }
    Ok(())
}

pub(super) fn is_below_mount_point(path: &str, listing: &Listing) -> bool {
    let mut parents = path.match_indices('/').map(|(end, _)| &path[..end]);
    parents.any(|parent| listing.get(parent) == Some(&Entry::MountPoint))
}

/// Writes the entries that are new, or that differ from those of the old archive.
fn write_changes(archive: &[u8], root: &Directory, old: &Listing, new: &Listing) -> io::Result<()> {
    let is_first = root.is_empty()?;

    for item in open(archive).entries()? {
        let item = item?;
        let path = path_of(&item)?;
        let header = item.header();
        let access = Access {
            uid: header.uid()?.try_into().map_err(io::Error::other)?,
            gid: header.gid()?.try_into().map_err(io::Error::other)?,
            mode: header.mode()? & 0o777,
        };

        if path == ROOT {
            if is_first {
                root.set_access(access)?;
            }
            continue;
        }

        let (before, entry) = (old.get(&path), &new[&path]);
        if before != Some(entry) {
            let (parent, name) = ensure_parent(root, &path)?;
            write_entry(&parent, name, before, entry, access, item)?;
        }
    }
    Ok(())
}

/// Writes one entry of the new archive. `before` is the old archive's entry for the same path.
fn write_entry(
    parent: &Directory,
    name: &str,
    before: Option<&Entry>,
    entry: &Entry,
    access: Access,
    item: tar::Entry<'_, impl Read>,
) -> io::Result<()> {
    match entry {
        Entry::MountPoint if parent.status(name)?.is_some() => {}
        Entry::MountPoint => {
            let access = Access {
                mode: 0o755,
                ..parent.access()?
            };
            if item.header().entry_type() == EntryType::Directory {
                parent.create_directory(name, access)?;
            } else {
                parent.write_file(name, io::empty(), access)?;
            }
        }
        Entry::Directory if parent.directory(name)?.is_some() => {}
        Entry::Directory => {
            prepare_overwrite(parent, name, before, entry)?;
            parent.remove_file(name)?;
            parent.create_directory(name, access)?;
        }
        Entry::File { mode, .. } => {
            let replaced = prepare_overwrite(parent, name, before, entry)?;
            let access = match (before, replaced) {
                (Some(Entry::File { mode: old_mode, .. }), Some(status)) => {
                    after_edit(&status, access, old_mode != mode)
                }
                _ => access,
            };
            parent.write_file(name, item, access)?;
        }
        Entry::Link { target } => {
            prepare_overwrite(parent, name, before, entry)?;
            parent.write_link(name, target, access)?;
        }
    }
    Ok(())
}

/// Returns the owner and mode for an edited file. An edit keeps the current ones, which a container may have set.
fn after_edit(replaced: &Stat, sent: Access, has_new_mode: bool) -> Access {
    let present = Access::from(replaced);
    if FileType::from_raw_mode(replaced.st_mode) != FileType::RegularFile {
        sent
    } else if has_new_mode {
        Access {
            mode: sent.mode,
            ..present
        }
    } else {
        present
    }
}

/// Sets aside the entry at `name`, unless it is empty or its content is in one of the archives. Returns its status.
fn prepare_overwrite(
    parent: &Directory,
    name: &str,
    old: Option<&Entry>,
    new: &Entry,
) -> io::Result<Option<Stat>> {
    parent.remove_if_empty(name)?;
    let Some(status) = parent.status(name)? else {
        return Ok(None);
    };

    if !is_expendable(parent, name, &status, old.into_iter().chain([new]))? {
        parent.set_aside(name)?;
    }
    Ok(Some(status))
}

/// Reports whether the entry at `name` is an empty file, or has the content of one of the `sent` entries.
pub(super) fn is_expendable<'a>(
    parent: &Directory,
    name: &str,
    status: &Stat,
    sent: impl IntoIterator<Item = &'a Entry>,
) -> io::Result<bool> {
    if FileType::from_raw_mode(status.st_mode) == FileType::RegularFile && status.st_size == 0 {
        return Ok(true);
    }

    for entry in sent {
        if has_content(parent, name, entry)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reports whether `name` is a file or link with the same content as `entry`.
pub(super) fn has_content(parent: &Directory, name: &str, entry: &Entry) -> io::Result<bool> {
    match entry {
        Entry::File {
            bytes, sha256: sum, ..
        } => match parent.file(name)? {
            Some(file) => Ok(sha256(file.take(bytes.saturating_add(1)))? == *sum),
            None => Ok(false),
        },
        Entry::Link { target } => Ok(parent.link_target(name).is_ok_and(|own| own == *target)),
        Entry::Directory | Entry::MountPoint => Ok(false),
    }
}

/// Returns the parent directory of a path and the path's last component; `None` if there is no such directory.
pub(super) fn find_parent<'a>(
    root: &Directory,
    path: &'a str,
) -> io::Result<Option<(Directory, &'a str)>> {
    let mut names = path.split('/');
    let last = names.next_back().unwrap_or_default();

    let mut directory = root.try_clone()?;
    for name in names {
        match directory.directory(name)? {
            Some(inner) => directory = inner,
            None => return Ok(None),
        }
    }
    Ok(Some((directory, last)))
}

/// Returns the parent directory of a path and the path's last component. Recreates the directory if a container has
/// removed or replaced it.
fn ensure_parent<'a>(root: &Directory, path: &'a str) -> io::Result<(Directory, &'a str)> {
    let mut names = path.split('/');
    let last = names.next_back().unwrap_or_default();

    let mut directory = root.try_clone()?;
    for name in names {
        directory = match directory.directory(name)? {
            Some(inner) => inner,
            None => {
                directory.set_aside(name)?;
                directory.create_directory(name, directory.access()?)?
            }
        };
    }
    Ok((directory, last))
}

fn path_of(item: &tar::Entry<'_, impl Read>) -> io::Result<String> {
    let path = String::from_utf8(item.path_bytes().into_owned());
    let path = path.map_err(|_| invalid("a path is not UTF-8".to_owned()))?;
    let path = path.trim_end_matches('/');
    if !is_inside(path) {
        return Err(invalid(format!("{path} is not a path inside the archive")));
    }
    Ok(path.to_owned())
}

fn is_inside(path: &str) -> bool {
    path == ROOT || path.split('/').all(|name| !["", ".", ".."].contains(&name))
}

fn sha256(mut content: impl Read) -> io::Result<String> {
    let mut hash = Sha256::new();
    let mut buffer = [0; 16 << 10];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(hex::encode(hash.finalize())),
            bytes => hash.update(&buffer[..bytes]),
        }
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the archive is invalid: {reason}"),
    )
}

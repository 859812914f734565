//! Packs a source for the nodes to unpack: see [`shoal_protocol::spec::sent_files`].
//!
//! Any change of the bytes replaces tasks, so an archive omits what differs between checkouts of the same files.

use std::cmp::Reverse;
use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use shoal_protocol::object::DATA_BYTES_LIMIT;
use shoal_protocol::spec::sent_files::{ARCHIVE_BYTES_MAX, MOUNT_POINT_MODE};
use shoal_protocol::text::units::bytes_size;

use crate::local::{self, Entry, EntryKind};
use crate::names::suffixed_name;
use crate::source::{Source, Sources, base_name, mount_points, object_name};

/// The size above which an archive is packed in groups.
pub(crate) const UNGROUPED_BYTES_MAX: usize = 2 << 20;
/// Number of groups over which files are spread. Each group takes at least one of a service's secrets.
const GROUPS: usize = 8;

impl Source {
    /// Returns the names and the data of the secrets that carry the archive, in their order.
    pub fn parts(&self, stack: &str) -> Vec<(String, &[u8])> {
        if self.groups.is_empty() {
            return self.ungrouped_parts(stack);
        }
        let groups = self.groups.iter().enumerate();
        groups
            .flat_map(|(number, group)| self.split(stack, &format!("{number}-"), group))
            .collect()
    }

    /// Returns the same for an archive that is not packed in groups.
    pub fn ungrouped_parts(&self, stack: &str) -> Vec<(String, &[u8])> {
        self.split(stack, "", self.packed().unwrap_or_default())
    }

    fn split<'a>(&self, stack: &str, group: &str, data: &'a [u8]) -> Vec<(String, &'a [u8])> {
        let archive = object_name(stack, &self.key);
        let names = (1..).map(|number| suffixed_name(&archive, &format!(".part{group}{number}")));
        // The limit on a secret's size is exclusive.
        names.zip(data.chunks(DATA_BYTES_LIMIT - 1)).collect()
    }
}

/// Returns the files of a source as a compressed tar archive.
pub(crate) fn pack(source: &Source, sources: &Sources) -> io::Result<Vec<u8>> {
    compress(&normalized_entries(source, sources))
}

/// Returns the same files as a series of archives. An edit changes the bytes from its file to the end of the archive,
/// so files are spread by their names, and the largest come first. The first archive has the directories and links.
pub(crate) fn pack_groups(source: &Source, sources: &Sources) -> io::Result<Vec<Vec<u8>>> {
    let mut groups = vec![Vec::new(); 1 + GROUPS];
    for entry in normalized_entries(source, sources) {
        let group = match file_bytes(&entry) {
            Some(_) => 1 + usize::from(Sha256::digest(&entry.name)[0]) % GROUPS,
            None => 0,
        };
        groups[group].push(entry);
    }

    let mut archives = Vec::new();
    for mut group in groups {
        group.sort_by_key(|entry| Reverse(file_bytes(entry)));
        archives.push(if group.is_empty() {
            Vec::new()
        } else {
            compress(&group)?
        });
    }
    Ok(archives)
}

fn file_bytes(entry: &Entry) -> Option<u64> {
    match &entry.kind {
        EntryKind::Loaded(data) => Some(data.len() as u64),
        EntryKind::OnDisk(_, bytes) => Some(*bytes),
        EntryKind::Directory | EntryKind::Link(_) => None,
    }
}

fn normalized_entries(source: &Source, sources: &Sources) -> Vec<Entry> {
    let mut entries = source.entries().to_vec();
    for entry in &mut entries {
        entry.modified = 0;
        if source.is_file() {
            base_name(&source.key).clone_into(&mut entry.name);
        }

        // If nothing is written, owners matter only where they decide who may read.
        if !source.is_writable() {
            entry.mode &= 0o755;
            if entry.mode & 0o004 != 0 {
                (entry.uid, entry.gid) = (0, 0);
            }
        }

        // The node would take a real entry with this mode for a mount point, and ignore its content.
        if entry.mode == MOUNT_POINT_MODE {
            entry.mode = 0o400;
        }
    }

    entries.extend(mount_points(sources, source).map(|entry| Entry {
        mode: MOUNT_POINT_MODE,
        ..entry
    }));
    entries
}

fn compress(entries: &[Entry]) -> io::Result<Vec<u8>> {
    let encoder = GzEncoder::new(Bounded(Vec::new()), Compression::fast());
    Ok(local::write_tar(entries, encoder)?.finish()?.0)
}

/// A buffer that rejects writes beyond the maximum size of an archive.
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > ARCHIVE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it has more than {} when compressed",
                bytes_size(ARCHIVE_BYTES_MAX as u64)
            )));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

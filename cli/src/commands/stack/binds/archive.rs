//! Packs a source for the nodes to unpack: see [`shoal_protocol::spec::sent_files`].
//!
//! Any change of the bytes replaces tasks, so an archive omits what differs between checkouts of the same files.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use shoal_protocol::spec::sent_files::{ARCHIVE_BYTES_MAX, MOUNT_POINT_MODE};
use shoal_protocol::units::bytes_size;

use super::local::{self, Entry};
use super::source::{Source, Sources, base_name, mount_points};

/// Returns the files of a source as a compressed tar archive.
pub(super) fn pack(source: &Source, sources: &Sources) -> io::Result<Vec<u8>> {
    let mut entries = source.entries().to_vec();
    for entry in &mut entries {
        entry.modified = 0;
        if source.is_file() {
            base_name(&source.key).clone_into(&mut entry.name);
        }

        // If nothing is written, owners matter only where they decide who may read.
        if !source.is_writable {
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

    let encoder = GzEncoder::new(Bounded(Vec::new()), Compression::fast());
    Ok(local::write_tar(&entries, encoder)?.finish()?.0)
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

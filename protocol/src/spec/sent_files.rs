//! The files of a Compose project that a client sends for a mount, as an archive that the task's node unpacks.
//!
//! The archive is a gzipped tar file, split into secrets. So it is encrypted, reaches every node, and belongs to one
//! version of the spec. The mount is a volume whose label names the archive, which uses only fields that Docker's
//! clients keep. If the volume is anonymous, each task gets a copy of the files. Otherwise they are merged into it.
//!
//! The archive of a directory has the entry `.`, and that of a file has only the file. An archive may be a
//! series of gzipped tar files.

use super::Mount;
use crate::labels::table::SOURCE;

/// Label of a volume in a mount, and of the secrets, with the name of their archive.
pub const LABEL: &str = "shoal.stack.files";

/// Upper bound on a compressed archive. Each manager keeps it in memory, along with the one for a rollback.
pub const ARCHIVE_BYTES_MAX: usize = 16 << 20;

/// Upper bound on the files, directories and links in an archive.
pub const ENTRIES_MAX: usize = 10_000;

/// Upper bound on the total size of its files.
pub const UNPACKED_BYTES_MAX: u64 = 256 << 20;

/// The mode of an entry that is only a mount point. It is created if it is missing; otherwise it and its contents are
/// left unchanged.
pub const MOUNT_POINT_MODE: u32 = 0;

/// The targets of an archive's secrets are below this. No container has these files.
const PARTS_DIRECTORY: &str = "/run/shoal-files/";

/// Returns the target of the secret with one part of an archive. A spec lists the parts in their order.
pub fn part_target(archive: &str, number: usize) -> String {
    format!("{PARTS_DIRECTORY}{archive}/{number}")
}

/// Returns the name of the archive if the secret with this target is a part of one.
pub fn archive_of_part(target: &str) -> Option<&str> {
    let (archive, _) = target.strip_prefix(PARTS_DIRECTORY)?.split_once('/')?;
    Some(archive)
}

impl Mount {
    /// Returns the name of the archive with the files of this mount.
    pub fn archive(&self) -> Option<&str> {
        let labels = &self.volume_options.as_ref()?.labels;
        labels.get(LABEL).map(String::as_str)
    }

    /// Returns true for a whole named volume that stands for a directory of a Compose project.
    pub fn is_project_directory(&self) -> bool {
        self.is_named_volume()
            && self.volume_options.as_ref().is_some_and(|options| {
                options.labels.contains_key(SOURCE.name) && options.subpath.is_empty()
            })
    }
}

//! Finds and writes the blocks in which a file differs from the receiver's.

use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{SeekFrom, Stat, fdatasync, seek, syncfs};
use shoal_images::archive::pack::{PATCH, extensions, header, read_padded};
use tar::EntryType;

use super::suspects::Suspects;
use super::{Metadata, Packer, Purpose};
use crate::delta::shadow::{Comparison, Shadow};
use crate::delta::snapshot::{FileVersion, Kind, Link};
use crate::delta::{
    BLOCK_BYTES, READ_BLOCKS, SETTLE_TIME, change_time, offset_of, open_file, split,
};

/// Maximum size of one [`PATCH`] in bytes, not counting its last blocks.
const PATCH_BYTES: usize = 4 << 20;

/// Maximum total length of the files in a volume with a standby. Their hashes take a thousandth of that in
/// memory, and a container can create a sparse file of any length.
const STANDBY_BYTES_MAX: u64 = 2 << 40;

/// During a pause, reading a smaller file is faster than flushing and cloning it.
const CLONE_BYTES_MIN: u64 = 4 << 20;

/// Maximum number of clones in one pause, each of which is an open file. Further files are read immediately.
const CLONES_MAX: usize = 512;

/// Smaller files get no shadow. This exempts the segments of a write-ahead log, whose writes block commits.
const SHADOW_BYTES_MIN: u64 = 32 << 20;

/// Files that have not changed for longer get no shadow.
const SHADOW_AGE_MAX: Duration = Duration::from_hours(24);

/// A file keeps no shadow between replication cycles if more than one in this many blocks was overwritten.
const COSTLY_SHARE: usize = 8;

/// Number of files after which a pass flushes the whole file system. Each flush waits for the disk, even if the file is
/// clean.
const SINGLE_FLUSHES_MAX: usize = 1000;

/// An open file that may differ from the receiver's.
pub(super) struct ChangedFile {
    file: File,
    path: Vec<u8>,
    metadata: Metadata,
    /// The receiver's file at this path, if it may be modified in place.
    base: Option<FileVersion>,
    link: Link,
    /// True if any later change will show in its ctime.
    is_settled: bool,
}

impl ChangedFile {
    fn size(&self) -> u64 {
        self.metadata.status.st_size.cast_unsigned()
    }
}

/// The content of the next [`PATCH`].
struct Patch {
    size: u64,
    is_new: bool,
    blocks: Vec<u8>,
}

impl Patch {
    fn push_block(&mut self, index: usize, block: &[u8]) {
        let length = block.len() as u32;
        self.blocks
            .extend_from_slice(&offset_of(index).to_le_bytes());
        self.blocks.extend_from_slice(&length.to_le_bytes());
        self.blocks.extend_from_slice(block);
    }
}

fn stamp(status: &Stat) -> Option<NonZeroU64> {
    NonZeroU64::new(u64::try_from(change_time(status).as_nanos()).ok()?)
}

fn age(status: &Stat) -> Duration {
    UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .saturating_sub(change_time(status))
}

impl<W: Write> Packer<'_, W> {
    pub(super) fn visit_file(
        &mut self,
        directory: &OwnedFd,
        path: &[u8],
        status: &Stat,
    ) -> io::Result<()> {
        let inode = self.inode(status);
        let known = self.snapshot.entry(path).cloned();
        let version = known.as_ref().and_then(|known| known.file());
        let is_same = known.as_ref().is_some_and(|known| known.inode == inode);
        if is_same
            && version
                .is_some_and(|version| version.stamp.is_some() && version.stamp == stamp(status))
        {
            return Ok(());
        }

        // If a directory had this name, its contents must no longer be visited.
        if version.is_none() {
            self.forget(path);
        }
        if status.st_nlink > 1 || version.is_some_and(|version| version.link != Link::Only) {
            self.defer_linked(path, status);
            return Ok(());
        }

        match open_file(directory, split(path).1)? {
            // It has just gained a second name. The change log has only that one, so this one must not be forgotten.
            Some((_, status)) if status.st_nlink > 1 => self.defer_linked(path, &status),
            Some((file, status)) => {
                self.changed_file(file, status, path, version.cloned(), Link::Only)?;
            }
            // The name has changed since it was listed, so the next pass examines it.
            None => self.forget(path),
        }
        Ok(())
    }

    /// Sends the changes of a file. A file with only one name may instead be sent from a clone, after the thaw.
    pub(super) fn changed_file(
        &mut self,
        file: File,
        status: Stat,
        path: &[u8],
        base: Option<FileVersion>,
        link: Link,
    ) -> io::Result<()> {
        let is_frozen = matches!(self.purpose, Purpose::Frozen(_));
        let is_settled = !is_frozen && age(&status) > SETTLE_TIME;
        if is_settled {
            // A write sets the ctime when it starts. This seek takes the inode's lock, and so waits for it to finish.
            let _ = seek(&file, SeekFrom::Data(0));
            self.flush(&file, &status)?;
        }
        if base.is_none() {
            self.touch_parent(path);
        }

        let metadata = Metadata {
            extensions: extensions(&status, Some(&file))?,
            status,
        };
        let changed = ChangedFile {
            file,
            path: path.to_owned(),
            metadata,
            base,
            link,
            is_settled,
        };

        let comparison = self.compare_with_shadow(&changed);
        if is_frozen
            && comparison.is_none()
            && let Some(file) = self.clone_for_later(&changed)
        {
            self.clones.push(ChangedFile { file, ..changed });
            return Ok(());
        }
        self.send_file(changed, comparison)
    }

    /// Flushes a file, because a write through a memory mapping updates the ctime only if its page is clean.
    fn flush(&mut self, file: &File, status: &Stat) -> io::Result<()> {
        if status.st_dev == self.device && change_time(status) < self.flushed_until {
            return Ok(());
        }

        self.flushed_files += 1;
        if self.flushed_files.is_multiple_of(SINGLE_FLUSHES_MAX) {
            self.flushed_until = UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .saturating_sub(SETTLE_TIME);
            syncfs(&self.root)?;
        }
        Ok(fdatasync(file)?)
    }

    /// Returns `None` if the whole file must be read.
    fn compare_with_shadow(&self, changed: &ChangedFile) -> Option<Comparison> {
        let shadows = self.shadows?;
        if changed.size() < SHADOW_BYTES_MIN || age(&changed.metadata.status) > SHADOW_AGE_MAX {
            return None;
        }

        let former = changed
            .base
            .as_ref()
            .and_then(|base| base.shadow.as_deref());
        let compared = match self.purpose {
            Purpose::Frozen(_) => former
                .filter(|former| former.is_current())?
                .compare(&changed.file, changed.size()),
            Purpose::Live | Purpose::Move => shadows.renew(former, &changed.file, changed.size()),
        };

        match compared {
            Ok(comparison) => Some(comparison),
            Err(error) => {
                tracing::debug!(%error, "failed to compare a file with its shadow; reading it");
                None
            }
        }
    }

    fn clone_for_later(&self, changed: &ChangedFile) -> Option<File> {
        if changed.link != Link::Only
            || changed.size() < CLONE_BYTES_MIN
            || self.clones.len() >= CLONES_MAX
        {
            return None;
        }
        self.shadows?.clone_file(&changed.file).ok()
    }

    /// Sends what differs from the receiver's file, and records the new version in the snapshot.
    pub(super) fn send_file(
        &mut self,
        changed: ChangedFile,
        comparison: Option<Comparison>,
    ) -> io::Result<()> {
        let size = changed.size();
        let base = changed.base.clone().unwrap_or_default();
        let others = self.snapshot.bytes.saturating_sub(base.size);
        if self.purpose != Purpose::Move && others + size > STANDBY_BYTES_MAX {
            return Err(io::Error::other(
                "this file brings the total length of the volume's files above 2 TiB",
            ));
        }

        let (shadow, parts) = comparison.unzip();
        let mut suspects = Suspects::new(&self.snapshot.secret, &base.blocks, size, parts);
        if changed.metadata.status.st_blocks.cast_unsigned() * 512 < size {
            suspects.clear_holes(&self.snapshot.secret, &changed.file)?;
        }
        if let Purpose::Frozen(deadline) = self.purpose {
            suspects.clear_equal(&self.snapshot.secret, &changed.file, deadline)?;
        }

        let mut patch = Patch {
            size,
            is_new: changed.base.is_none(),
            blocks: Vec::new(),
        };
        let overwritten = self.send_blocks(&changed, &mut suspects, &mut patch)?;
        let attributes = self.attributes(&changed.metadata);
        if patch.is_new
            || !patch.blocks.is_empty()
            || (size, attributes) != (base.size, base.attributes)
        {
            self.send_patch(&changed, &mut patch)?;
        }

        let status = &changed.metadata.status;
        let is_costly = overwritten * COSTLY_SHARE > base.blocks.len();
        let version = FileVersion {
            stamp: if changed.is_settled {
                stamp(status)
            } else {
                None
            },
            attributes,
            size,
            blocks: suspects.hashes.into(),
            link: changed.link,
            shadow: shadow.and_then(|shadow| self.keep_shadow(shadow, is_costly)),
        };
        let inode = self.inode(status);
        self.snapshot
            .insert(&changed.path, inode, Kind::File(version));
        Ok(())
    }

    /// Reads the suspect blocks, and adds those that differ to the patch. Returns how many of them the receiver had.
    fn send_blocks(
        &mut self,
        changed: &ChangedFile,
        suspects: &mut Suspects,
        patch: &mut Patch,
    ) -> io::Result<usize> {
        let mut buffer = vec![0; offset_of(READ_BLOCKS).min(patch.size) as usize];
        let mut overwritten = 0;
        while let Some(run) = suspects.next_run() {
            self.keep_time()?;
            let part = offset_of(run.start)..offset_of(run.end).min(patch.size);
            let bytes = read_padded(&changed.file, part, &mut buffer)?;

            for (index, block) in run.zip(bytes.chunks(BLOCK_BYTES)) {
                let hash = self.snapshot.secret.hash(block);
                if std::mem::replace(&mut suspects.hashes[index], hash) != hash {
                    patch.push_block(index, block);
                    overwritten += usize::from(index < suspects.known);
                }
            }

            if patch.blocks.len() > PATCH_BYTES {
                self.send_patch(changed, patch)?;
            }
        }
        Ok(overwritten)
    }

    /// Writes a patch, and leaves it empty for the next blocks of the file.
    fn send_patch(&mut self, changed: &ChangedFile, patch: &mut Patch) -> io::Result<()> {
        let head = [&patch.size.to_le_bytes()[..], &[u8::from(patch.is_new)]].concat();
        let length = (head.len() + patch.blocks.len()) as u64;
        let header = header(&changed.metadata.status, EntryType::new(PATCH), length);
        self.out.extensions(&changed.metadata.extensions)?;
        self.out.file(
            header,
            &changed.path,
            io::Read::chain(&head[..], &patch.blocks[..]),
        )?;

        if changed.base.is_some() {
            self.pinned.insert(changed.path.clone());
        }
        self.changed_bytes += length.max(BLOCK_BYTES as u64);
        patch.is_new = false;
        patch.blocks.clear();
        Ok(())
    }

    /// Returns the shadow that a file keeps. A costly shadow is used only until the end of its replication cycle.
    fn keep_shadow(&mut self, mut shadow: Shadow, is_costly: bool) -> Option<Arc<Shadow>> {
        shadow.is_costly |= is_costly;
        if shadow.is_costly && matches!(self.purpose, Purpose::Frozen(_)) {
            self.costly_shadows.push(shadow);
            return None;
        }
        Some(Arc::new(shadow))
    }
}

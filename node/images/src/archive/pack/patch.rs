//! Finds and writes the blocks in which a file differs from the receiver's.

use std::fs::File;
use std::io::{self, Write};
use std::time::UNIX_EPOCH;

use rustix::fs::{SeekFrom, Stat, fdatasync, seek};
use tar::EntryType;

use super::snapshot::FileVersion;
use super::{
    BLOCK_BYTES, ChangedFile, KEEPALIVE_BYTES, PATCH, PATCH_BYTES, Packer, SETTLE_TIME,
    change_time, extensions, header, read_padded,
};

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

fn stamp(status: &Stat) -> (u64, i64, u64) {
    (status.st_ino, status.st_ctime, status.st_ctime_nsec)
}

impl<W: Write> Packer<'_, W> {
    /// Carries a file over into the new snapshot if it is known to be unchanged. Returns false if it has to be read.
    pub(super) fn keep_unchanged(&mut self, status: &Stat, path: &[u8]) -> bool {
        let known = self.base.and_then(|base| base.files.get(path));
        let unchanged = known.filter(|version| version.stamp == Some(stamp(status)));
        self.snapshot
            .files
            .extend(unchanged.map(|version| (path.to_owned(), version.clone())));
        self.bytes += unchanged.map_or(0, |_| status.st_size.cast_unsigned());
        unchanged.is_some()
    }

    /// Sends the changes of a file, now or from a clone.
    pub(super) fn changed_file(
        &mut self,
        status: Stat,
        file: File,
        path: Vec<u8>,
    ) -> io::Result<()> {
        let is_settled = self.freeze.is_none()
            && UNIX_EPOCH
                .elapsed()
                .is_ok_and(|now| change_time(&status) + SETTLE_TIME < now);
        if is_settled {
            // A write sets the change time when it begins. This seek takes the inode's lock, and so waits for its end.
            let _ = seek(&file, SeekFrom::Data(0));
            // A write through a memory mapping sets the change time only if its page was flushed since the last one.
            fdatasync(&file)?;
        }
        let changed = ChangedFile {
            extensions: extensions(&status, Some(&file))?,
            status,
            file,
            path,
            is_settled,
        };
        let changed = match &mut self.freeze {
            Some(freeze) => freeze.defer(changed),
            None => Some(changed),
        };
        changed.map_or(Ok(()), |changed| self.patch(changed))
    }

    /// Sends the blocks of a file that differ from the receiver's. Blocks that the receiver lacks are zero there.
    pub(super) fn patch(&mut self, changed: ChangedFile) -> io::Result<()> {
        let size = changed.status.st_size.cast_unsigned();
        self.bytes += size;
        if self.bytes > self.bytes_max {
            let path = String::from_utf8_lossy(&changed.path);
            return Err(io::Error::other(format!(
                "with {path}, the files of the volume are longer than 2 TiB"
            )));
        }
        let base = self.base.and_then(|base| base.files.get(&changed.path));
        let known = base.map_or(&[][..], |version| &version.blocks);
        let head = |is_new: bool| [&size.to_le_bytes()[..], &[u8::from(is_new)]].concat();
        let mut patch = head(base.is_none());
        let mut hashes = Vec::new();
        let mut buffer = vec![0; BLOCK_BYTES];
        for start in (0..size).step_by(KEEPALIVE_BYTES as usize) {
            let end = size.min(start + KEEPALIVE_BYTES);
            let comparable = start..end.min((known.len() * BLOCK_BYTES) as u64);
            let found = match self.freeze {
                Some(_) => self
                    .snapshot
                    .hash_range_in_parallel(&changed.file, comparable)?,
                None => self.snapshot.hash_range(&changed.file, comparable)?,
            };
            for (index, offset) in (start..end).step_by(BLOCK_BYTES).enumerate() {
                let known = known.get(hashes.len());
                if known.is_some() && known == found.get(index) {
                    hashes.extend(known);
                    continue;
                }
                // Hashed again, because the block may have changed since, and the hash has to match what is sent.
                let block = read_padded(&changed.file, offset..end, &mut buffer)?;
                hashes.push(self.snapshot.hash(block));
                if known.is_some() || *block != ZEROS[..block.len()] {
                    patch.extend_from_slice(&offset.to_le_bytes());
                    patch.extend_from_slice(
                        &u32::try_from(block.len())
                            .map_err(io::Error::other)?
                            .to_le_bytes(),
                    );
                    patch.extend_from_slice(block);
                }
                if patch.len() > PATCH_BYTES {
                    self.send_patch(&changed, &std::mem::replace(&mut patch, head(false)))?;
                }
            }
            if end < size {
                self.send_patch(&changed, &std::mem::replace(&mut patch, head(false)))?;
                self.out.flush()?;
            }
        }
        self.send_patch(&changed, &patch)?;
        let stamp = changed.is_settled.then(|| stamp(&changed.status));
        self.snapshot.files.insert(
            changed.path,
            FileVersion {
                stamp,
                blocks: hashes.into(),
            },
        );
        Ok(())
    }

    fn send_patch(&mut self, changed: &ChangedFile, patch: &[u8]) -> io::Result<()> {
        self.check_deadline()?;
        self.out.extensions(&changed.extensions)?;
        self.out.file(
            header(&changed.status, EntryType::new(PATCH), patch.len() as u64),
            &changed.path,
            patch,
        )
    }
}

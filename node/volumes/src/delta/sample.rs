//! Verifies a copy incrementally: in each replication cycle the sender describes the next part of its snapshot, and the
//! receiver compares that with what it reads from its disk.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::{Bound, Range};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Advice, AtFlags, fadvise, fstat, statat};
use serde::{Deserialize, Serialize};
use shoal_images::archive::pack::{list_names, open_beneath, read_padded, special_entry};

use super::snapshot::{Directory, Entry, Kind, Secret, Snapshot};
use super::{
    BLOCK_BYTES, READ_BLOCKS, absolute, block_at, join, offset_of, open_file, open_root, split,
    unless_gone,
};
use crate::error::Context;

/// The number of blocks that each file and directory counts as, to account for the disk seek.
const ENTRY_BLOCKS: usize = 8;

/// The position in a volume at which the next sample starts.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    directory: Vec<u8>,
    entry: usize,
    block: usize,
}

/// A part of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sample {
    secret: Vec<u8>,
    items: Vec<Item>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Item {
    path: Vec<u8>,
    /// See [`Secret::access`].
    access: u64,
    content: Content,
}

#[derive(Debug, Serialize, Deserialize)]
enum Content {
    /// A digest of the names.
    Directory(u64),
    File {
        size: u64,
        blocks: Range<usize>,
        digest: u64,
    },
    Special,
}

impl Sample {
    /// Describes about `bytes` of a volume starting at the cursor, and advances the cursor. It wraps around at the end.
    pub(crate) fn take(snapshot: &Snapshot, cursor: &mut Cursor, bytes: u64) -> Self {
        let secret = &snapshot.secret;
        let mut sample = Self {
            secret: secret.0.to_vec(),
            items: Vec::new(),
        };
        let mut budget = block_at(bytes);

        let first = cursor.directory.clone();
        let rest = (Bound::Included(&first[..]), Bound::Unbounded);
        for (path, directory) in snapshot.directories.range::<[u8], _>(rest) {
            if **path != *cursor.directory {
                *cursor = Cursor {
                    directory: path.to_vec(),
                    ..Cursor::default()
                };
            }

            while budget > 0
                && let Some(entry) = directory.entries.get(cursor.entry)
            {
                sample
                    .items
                    .extend(cursor.describe(secret, entry, &mut budget));
            }
            if budget == 0 {
                return sample;
            }

            sample
                .items
                .push(Item::of_directory(secret, path, directory));
            budget = budget.saturating_sub(ENTRY_BLOCKS);
        }

        *cursor = Cursor::default();
        sample
    }

    /// Returns the first path of a copy that differs from the sample, or that its disk cannot read.
    pub(crate) fn find_mismatch(&self, copy: &Path) -> io::Result<Option<String>> {
        let secret = Secret(self.secret[..].try_into().map_err(io::Error::other)?);
        let root = open_root(copy)?;
        for item in &self.items {
            let matches = match unless_gone(item.matches(&secret, &root)) {
                Err(error) if error.raw_os_error() == Some(libc::EIO) => false,
                other => other.context("verify", &absolute(copy, &item.path))? == Some(true),
            };
            if !matches {
                return Ok(Some(format!("./{}", String::from_utf8_lossy(&item.path))));
            }
        }
        Ok(None)
    }
}

impl Cursor {
    /// Describes as much of the entry at the cursor as the budget allows, and advances past that.
    fn describe(&mut self, secret: &Secret, entry: &Entry, budget: &mut usize) -> Option<Item> {
        let count = entry.file().map_or(0, |version| version.blocks.len());
        let blocks = self.block.min(count)..(self.block + *budget).min(count);
        if blocks.end < count {
            self.block = blocks.end;
        } else {
            self.entry += 1;
            self.block = 0;
        }

        let (attributes, content) = match &entry.kind {
            Kind::Directory => return None,
            Kind::Special(attributes) => (attributes, Content::Special),
            Kind::File(version) => {
                let content = Content::File {
                    size: version.size,
                    blocks: blocks.clone(),
                    digest: secret.digest(&version.blocks[blocks.clone()]),
                };
                (&version.attributes, content)
            }
        };

        *budget = budget.saturating_sub(blocks.len().max(ENTRY_BLOCKS));
        Some(Item {
            path: join(&self.directory, &entry.name),
            access: attributes.access,
            content,
        })
    }
}

impl Item {
    fn of_directory(secret: &Secret, path: &[u8], directory: &Directory) -> Self {
        let names = directory.entries.iter().map(|entry| &entry.name);
        Self {
            path: path.to_owned(),
            access: directory.attributes.access,
            content: Content::Directory(secret.digest(names)),
        }
    }

    fn matches(&self, secret: &Secret, root: &OwnedFd) -> io::Result<bool> {
        if let Content::Directory(names) = self.content {
            let directory = open_beneath(root, &self.path)?;
            let access = secret.access(&fstat(&directory)?, &[]);
            return Ok(access == self.access && secret.digest(list_names(&directory)?) == names);
        }

        let (parent, name) = split(&self.path);
        let directory = open_beneath(root, parent)?;
        let status = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if let Some((_, target)) = special_entry(&directory, name, &status)? {
            return Ok(secret.access(&status, &target) == self.access);
        }

        let Some((file, _)) = open_file(&directory, name)? else {
            return Ok(false);
        };
        let Content::File {
            size,
            blocks,
            digest,
        } = &self.content
        else {
            return Ok(false);
        };
        if secret.access(&status, &[]) != self.access || status.st_size.cast_unsigned() != *size {
            return Ok(false);
        }

        let part = offset_of(blocks.start)..offset_of(blocks.end).min(*size);
        Ok(digest_from_disk(secret, &file, part)? == *digest)
    }
}

fn digest_from_disk(secret: &Secret, file: &File, part: Range<u64>) -> io::Result<u64> {
    // The page cache would hide what is on disk, and tasks have a better use for it.
    let length = NonZeroU64::new(part.end.saturating_sub(part.start));
    fadvise(file, part.start, length, Advice::DontNeed)?;

    let mut buffer = vec![0; READ_BLOCKS * BLOCK_BYTES];
    let mut hashes = Vec::new();
    for offset in part.clone().step_by(buffer.len()) {
        let bytes = read_padded(file, offset..part.end, &mut buffer)?;
        hashes.extend(bytes.chunks(BLOCK_BYTES).map(|block| secret.hash(block)));
    }

    fadvise(file, part.start, length, Advice::DontNeed)?;
    Ok(secret.digest(hashes))
}

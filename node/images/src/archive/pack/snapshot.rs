//! The state of a volume's files at the receiver, as hashes of their blocks.
//!
//! The hash is XXH3 with 128 bits, because writers may be frozen while gigabytes are compared, and a cryptographic hash
//! would take most of that time. Outsiders may choose a database's content, so each snapshot has a random secret of
//! full length, and neither that nor any hash leaves the two daemons.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128_with_secret;

use super::{BLOCK_BYTES, read_padded};

/// Upper bound on an encoded snapshot in bytes, enough for 256 GiB. Files that do not fit are left out and sent whole.
const ENCODED_BYTES_MAX: usize = 256 << 20;

/// What a file counts towards that bound beside its path and hashes: about its memory in a snapshot.
const FILE_OVERHEAD_BYTES: usize = 96;

const HASH_BYTES: usize = size_of::<u128>();

/// Bytes that are read at once for hashing. They fit into a core's cache.
const READ_BYTES: usize = 8 * BLOCK_BYTES;

/// Upper bound on the threads that hash a file, and the fewest bytes for which one is started.
const THREADS_MAX: usize = 8;
const THREAD_BYTES_MIN: u64 = 4 << 20;

/// The state of a volume's files at the receiver, from which the next changes are computed.
pub struct Snapshot {
    secret: [u8; 192],
    pub(super) files: HashMap<Vec<u8>, FileVersion>,
}

/// A file as it was last sent.
#[derive(Clone)]
pub(super) struct FileVersion {
    /// Inode, and change time in seconds and nanoseconds; `None` if they might not reveal a later change.
    pub(super) stamp: Option<(u64, i64, u64)>,
    pub(super) blocks: Arc<[u128]>,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            secret: rand::random(),
            files: HashMap::new(),
        }
    }
}

impl Snapshot {
    /// Writes the snapshot for another node: the secret, then each file's path and hashes, each after its length.
    pub fn encode(&self, mut out: impl Write) -> io::Result<()> {
        out.write_all(&self.secret)?;
        let mut budget = ENCODED_BYTES_MAX;
        for (path, FileVersion { blocks, .. }) in &self.files {
            let Some(left) =
                budget.checked_sub(FILE_OVERHEAD_BYTES + path.len() + blocks.len() * HASH_BYTES)
            else {
                continue;
            };
            budget = left;
            let hashes: Vec<u8> = blocks.iter().flat_map(|hash| hash.to_le_bytes()).collect();
            for field in [path, &hashes] {
                out.write_all(
                    &u32::try_from(field.len())
                        .map_err(io::Error::other)?
                        .to_le_bytes(),
                )?;
                out.write_all(field)?;
            }
        }
        out.write_all(&0_u32.to_le_bytes()) // an empty path
    }

    /// Reads what [`Snapshot::encode`] wrote.
    pub fn decode(mut from: impl Read) -> io::Result<Self> {
        let mut snapshot = Self::default();
        from.read_exact(&mut snapshot.secret)?;
        let mut budget = ENCODED_BYTES_MAX;
        let mut field = |overhead: usize| {
            let mut length = [0; 4];
            from.read_exact(&mut length)?;
            let length = u32::from_le_bytes(length) as usize;
            let too_long = || {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the list of a volume's blocks is too long",
                )
            };
            budget = budget
                .checked_sub(length.saturating_add(overhead))
                .ok_or_else(too_long)?;
            let mut bytes = vec![0; length];
            from.read_exact(&mut bytes).map(|()| bytes)
        };
        loop {
            let path = field(0)?;
            if path.is_empty() {
                return Ok(snapshot);
            }
            let blocks = field(FILE_OVERHEAD_BYTES)?
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(u128::from_le_bytes)
                .collect();
            snapshot.files.insert(
                path,
                FileVersion {
                    stamp: None,
                    blocks,
                },
            );
        }
    }

    /// Returns an empty snapshot whose hashes can be compared with those of this one.
    pub(super) fn successor(&self) -> Self {
        Self {
            secret: self.secret,
            files: HashMap::with_capacity(self.files.len()),
        }
    }

    pub(super) fn hash(&self, block: &[u8]) -> u128 {
        xxh3_128_with_secret(block, &self.secret)
    }

    /// Hashes the blocks in a part of a file that begins at a block.
    pub(super) fn hash_range(&self, file: &File, range: Range<u64>) -> io::Result<Vec<u128>> {
        let mut buffer =
            vec![0; range.end.saturating_sub(range.start).min(READ_BYTES as u64) as usize];
        let mut hashes = Vec::new();
        for offset in range.clone().step_by(READ_BYTES) {
            let bytes = read_padded(file, offset..range.end, &mut buffer)?;
            hashes.extend(bytes.chunks(BLOCK_BYTES).map(|block| self.hash(block)));
        }
        Ok(hashes)
    }

    /// Like [`Snapshot::hash_range`], on several cores.
    pub(super) fn hash_range_in_parallel(
        &self,
        file: &File,
        range: Range<u64>,
    ) -> io::Result<Vec<u128>> {
        let bytes = range.end.saturating_sub(range.start);
        if bytes <= THREAD_BYTES_MIN {
            return self.hash_range(file, range);
        }
        let threads = std::thread::available_parallelism()
            .map_or(1, NonZero::get)
            .min(THREADS_MAX);
        let share = bytes
            .div_ceil(threads as u64)
            .next_multiple_of(THREAD_BYTES_MIN);
        std::thread::scope(|scope| {
            let spawn = |start: u64| {
                let part = start..range.end.min(start + share);
                std::thread::Builder::new().spawn_scoped(scope, move || self.hash_range(file, part))
            };
            let others = range
                .clone()
                .step_by(share as usize)
                .skip(1)
                .map(spawn)
                .collect::<io::Result<Vec<_>>>()?;
            let mut hashes =
                self.hash_range(file, range.start..range.end.min(range.start + share))?;
            for other in others {
                hashes.extend(
                    other
                        .join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?,
                );
            }
            Ok(hashes)
        })
    }
}

//! Narrows down which blocks of a changed file must be read for its patch.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::Instant;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use shoal_images::archive::pack::read_padded;

use crate::delta::snapshot::{Hash, Secret};
use crate::delta::{BLOCK_BYTES, READ_BLOCKS, block_at, blocks_until, offset_of, reader_threads};

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Minimum number of suspect blocks for which threads are started.
const PARALLEL_BLOCKS_MIN: usize = 256;

/// The blocks of a file, and which of them may differ from the receiver's.
pub(super) struct Suspects {
    /// The receiver's hashes once its file has been resized. Blocks that it lacked are zero.
    pub(super) hashes: Vec<Hash>,
    /// The number of blocks that the receiver had.
    pub(super) known: usize,
    size: u64,
    is_suspect: Vec<bool>,
    /// The blocks before this one have already been returned by [`Suspects::next_run`].
    next: usize,
}

impl Suspects {
    /// Marks the blocks in `parts` as suspect, or all blocks if `parts` is `None`.
    pub(super) fn new(
        secret: &Secret,
        base: &[Hash],
        size: u64,
        parts: Option<Vec<Range<u64>>>,
    ) -> Self {
        let count = blocks_until(size);
        let known = base.len().min(count);
        let mut hashes = Vec::with_capacity(count);
        hashes.extend_from_slice(&base[..known]);
        if hashes.len() < block_at(size) {
            hashes.resize(block_at(size), secret.hash(&ZEROS));
        }
        if hashes.len() < count {
            hashes.push(secret.hash(&ZEROS[..size as usize % BLOCK_BYTES]));
        }

        let mut is_suspect = vec![parts.is_none(); count];
        for part in parts.into_iter().flatten() {
            is_suspect[block_at(part.start)..blocks_until(part.end)].fill(true);
        }
        // A block that was truncated or extended has a different hash at the same address.
        is_suspect[known.saturating_sub(1)..].fill(true);

        Self {
            hashes,
            known,
            size,
            is_suspect,
            next: 0,
        }
    }

    /// Clears the blocks that are in a hole of the file, and zero at the receiver.
    pub(super) fn clear_holes(&mut self, secret: &Secret, file: &File) -> io::Result<()> {
        let zeros = secret.hash(&ZEROS);
        let mut offset = 0;
        while offset < self.size {
            let hole = seek_within(file, SeekFrom::Hole(offset), self.size)?;
            let data = seek_within(file, SeekFrom::Data(hole), self.size)?;
            for block in blocks_until(hole)..block_at(data) {
                self.is_suspect[block] &= self.hashes[block] != zeros;
            }
            offset = offset_of(block_at(data) + 1);
        }
        Ok(())
    }

    /// Clears the blocks that equal the receiver's, on several cores. Fails with [`io::ErrorKind::TimedOut`] after
    /// `deadline`.
    pub(super) fn clear_equal(
        &mut self,
        secret: &Secret,
        file: &File,
        deadline: Instant,
    ) -> io::Result<()> {
        let comparable = &mut self.is_suspect[..self.known];
        let count = comparable.iter().filter(|is_suspect| **is_suspect).count();
        // If a shadow has selected only a few blocks, those really do differ.
        if count < PARALLEL_BLOCKS_MIN.max(self.known / 2) {
            return Ok(());
        }

        let reader = Reader {
            secret,
            file,
            size: self.size,
            hashes: &self.hashes,
            deadline,
        };
        let blocks_per_thread = self.known.div_ceil(reader_threads());
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (index, part) in comparable.chunks_mut(blocks_per_thread).enumerate() {
                let first = index * blocks_per_thread;
                let thread = std::thread::Builder::new()
                    .spawn_scoped(scope, move || reader.clear_equal(first, part))?;
                threads.push(thread);
            }

            for thread in threads {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    /// Returns the next run of suspect blocks that can be read at once.
    pub(super) fn next_run(&mut self) -> Option<Range<usize>> {
        let run = find_run(&self.is_suspect, self.next)?;
        self.next = run.end;
        Some(run)
    }
}

#[derive(Clone, Copy)]
struct Reader<'a> {
    secret: &'a Secret,
    file: &'a File,
    size: u64,
    hashes: &'a [Hash],
    deadline: Instant,
}

impl Reader<'_> {
    /// `is_suspect` covers the blocks starting at `first`.
    fn clear_equal(self, first: usize, is_suspect: &mut [bool]) -> io::Result<()> {
        let mut buffer = vec![0; READ_BLOCKS * BLOCK_BYTES];
        let mut next = 0;
        while let Some(run) = find_run(is_suspect, next) {
            if Instant::now() >= self.deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            next = run.end;

            let part = offset_of(first + run.start)..offset_of(first + run.end).min(self.size);
            let bytes = read_padded(self.file, part, &mut buffer)?;
            for (index, block) in run.zip(bytes.chunks(BLOCK_BYTES)) {
                is_suspect[index] = self.secret.hash(block) != self.hashes[first + index];
            }
        }
        Ok(())
    }
}

fn find_run(is_suspect: &[bool], from: usize) -> Option<Range<usize>> {
    let skipped = is_suspect[from..]
        .iter()
        .position(|is_suspect| *is_suspect)?;
    let start = from + skipped;
    let length = is_suspect[start..]
        .iter()
        .take(READ_BLOCKS)
        .take_while(|is_suspect| **is_suspect)
        .count();
    Some(start..start + length)
}

/// Returns the offset of the next hole or data, or `size` if none comes before that.
fn seek_within(file: &File, from: SeekFrom, size: u64) -> io::Result<u64> {
    match seek(file, from) {
        Err(Errno::NXIO) => Ok(size),
        offset => Ok(offset?.min(size)),
    }
}

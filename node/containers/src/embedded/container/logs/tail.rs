//! Finds the start of the last lines of a log by reading backwards, so the cost does not depend on the log's size.

use std::io;
use std::os::unix::fs::FileExt;

use shoal_protocol::WallTime;
use tokio_util::sync::CancellationToken;

use super::lines::{Lines, Position};
use super::record;

/// Number of bytes that are read at a time.
const BLOCK_BYTES: u64 = 64 * 1024;

/// Moves both streams to where their last `count` lines begin.
pub(super) fn seek(
    stdout: &mut Lines,
    stderr: &mut Lines,
    count: usize,
    cancelled: &CancellationToken,
) -> io::Result<()> {
    let mut outs = Backwards::new(stdout);
    let mut errs = Backwards::new(stderr);
    let mut out = outs.previous()?;
    let mut err = errs.previous()?;

    for _ in 0..count {
        if cancelled.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        match (out, err) {
            (Some((out_time, _)), Some((err_time, _))) if out_time > err_time => {
                out = outs.previous()?
            }
            (_, Some(_)) => err = errs.previous()?,
            (Some(_), None) => out = outs.previous()?,
            (None, None) => break,
        }
    }

    // What remains is the last line of each stream that is not wanted.
    for (lines, skipped) in [(stdout, out), (stderr, err)] {
        if let Some((_, end)) = skipped {
            lines.seek(end)?;
        }
    }
    Ok(())
}

/// The lines of one stream, newest first.
struct Backwards<'a> {
    lines: &'a Lines,
    /// Where `buffer` begins.
    start: Position,
    /// The bytes that were read, and not returned yet.
    buffer: Vec<u8>,
}

impl<'a> Backwards<'a> {
    fn new(lines: &'a Lines) -> Self {
        Self {
            lines,
            start: Position {
                file: lines.files().len(),
                offset: 0,
            },
            buffer: Vec::new(),
        }
    }

    /// Returns the time and the end of the previous line of output.
    fn previous(&mut self) -> io::Result<Option<(WallTime, Position)>> {
        loop {
            let Some(length) = self.start_of_last_line() else {
                if self.read_block()? {
                    continue;
                }
                return Ok(None);
            };

            let end = Position {
                offset: self.start.offset + self.buffer.len() as u64,
                ..self.start
            };
            let line = record::parse(self.lines.stream(), &self.buffer[length..]);
            self.buffer.truncate(length);
            if let Some(line) = line {
                return Ok(Some((line.time, end)));
            }
        }
    }

    /// Returns `None` if more has to be read first. Garbage without line feeds counts as a line once it is too long.
    fn start_of_last_line(&self) -> Option<usize> {
        let (_, before_last) = self.buffer.split_last()?;
        match before_last.iter().rposition(|byte| *byte == b'\n') {
            Some(index) => Some(index + 1),
            None if self.start.offset == 0 || self.buffer.len() > record::BYTES_MAX => Some(0),
            None => None,
        }
    }

    /// Reads the block before the buffer, from an older file if need be. Returns false if there is none.
    fn read_block(&mut self) -> io::Result<bool> {
        let files = self.lines.files();
        if self.start.offset == 0 {
            let Some(file) = self.start.file.checked_sub(1) else {
                return Ok(false);
            };
            let offset = files[file].end;
            self.start = Position { file, offset };
        }

        let length = self.start.offset.min(BLOCK_BYTES);
        self.start.offset -= length;
        let mut block = vec![0; length as usize];
        files[self.start.file]
            .file()
            .read_exact_at(&mut block, self.start.offset)?;

        block.append(&mut self.buffer);
        self.buffer = block;
        Ok(true)
    }
}

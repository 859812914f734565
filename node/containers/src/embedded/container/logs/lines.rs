//! Reads the files of one stream forwards, across their rotation.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use shoal_protocol::WallTime;

use super::record;
use crate::driver::{LOG_GAP, LogLine, LogStream};
use crate::embedded::prepare::settings::LOG_FILES_MAX;
use crate::embedded::supervisor::stdio::output::file_names;

/// The lines of one stream, oldest first. All unread files are kept open, because there are only a few.
pub(super) struct Lines {
    stream: LogStream,
    name: &'static str,
    directory: PathBuf,
    files: VecDeque<LogFile>,
    /// The number of the file that is being read; `None` before the first line.
    number: Option<u64>,
    /// The time of the last line.
    time: WallTime,
    /// The beginning of a line that is not complete yet.
    line: Vec<u8>,
}

/// An open file. Its inode cannot be reused meanwhile.
pub(super) struct LogFile {
    reader: BufReader<File>,
    inode: u64,
    /// The offset of the next byte to read.
    offset: u64,
    /// Its size in the last snapshot.
    pub(super) end: u64,
}

/// A place in the unread files of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    /// The index of the file.
    pub(super) file: usize,
    pub(super) offset: u64,
}

impl Lines {
    /// Opens a stream, and takes the first snapshot.
    pub(super) fn open(
        directory: &Path,
        stream: LogStream,
        name: &'static str,
    ) -> io::Result<Self> {
        let mut lines = Self {
            stream,
            name,
            directory: directory.to_owned(),
            files: VecDeque::new(),
            number: None,
            time: WallTime(0),
            line: Vec::new(),
        };
        lines.extend()?;
        Ok(lines)
    }

    pub(super) fn stream(&self) -> LogStream {
        self.stream
    }

    pub(super) fn files(&self) -> &VecDeque<LogFile> {
        &self.files
    }

    /// Skips to the start of a line. Nothing may have been read before.
    pub(super) fn seek(&mut self, position: Position) -> io::Result<()> {
        self.files.drain(..position.file);
        let Some(file) = self.files.front_mut() else {
            return Ok(());
        };

        // The number of this file is needed to notice that the next one is missing.
        let mut first = Vec::new();
        file.read_line(&mut first)?;
        self.number = Some(record::file_number(&first).unwrap_or(0));

        file.offset = file.reader.seek(SeekFrom::Start(position.offset))?;
        Ok(())
    }

    /// Returns the next complete line of the snapshot.
    pub(super) fn next(&mut self) -> io::Result<Option<LogLine>> {
        while let Some(file) = self.files.front_mut() {
            let read = file.read_line(&mut self.line)?;

            if self.line.ends_with(b"\n") || self.line.len() == record::BYTES_MAX {
                if let Some(line) = self.take_line() {
                    return Ok(Some(line));
                }
            } else if read == 0 && self.files.len() > 1 {
                self.files.pop_front();
                self.line.clear(); // incomplete because the disk was full
            } else if read == 0 {
                break;
            }
        }
        Ok(None)
    }

    /// Takes a new snapshot.
    pub(super) fn extend(&mut self) -> io::Result<()> {
        // The sizes are read last, as a file is complete only once a newer one exists.
        let newer = self.open_newer()?;
        self.files.extend(newer);
        for file in &mut self.files {
            file.end = file.file().metadata()?.len();
        }
        Ok(())
    }

    /// Consumes the buffered line. Returns it if it is output, or a gap marker if it is a file number that shows that
    /// files were missed.
    fn take_line(&mut self) -> Option<LogLine> {
        let text = std::mem::take(&mut self.line);
        if let Some(line) = record::parse(self.stream, &text) {
            self.number.get_or_insert(0);
            self.time = line.time;
            return Some(line);
        }

        let number = record::file_number(&text)?;
        let previous = self.number.replace(number)?;
        (number > previous + 1).then(|| LogLine {
            stream: LogStream::Stderr,
            time: self.time,
            bytes: LOG_GAP.into(),
        })
    }

    /// Opens the files that were created after the newest known one, and returns them oldest first.
    fn open_newer(&self) -> io::Result<VecDeque<LogFile>> {
        let newest = self.files.back().map(|file| file.inode);
        let mut newer: VecDeque<LogFile> = VecDeque::new();

        // Newest first, so that a file that is rotated during the scan is seen twice instead of missed.
        for name in file_names(self.name, LOG_FILES_MAX).iter().rev() {
            let file = match File::open(self.directory.join(name)) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let inode = file.metadata()?.ino();
            if newest == Some(inode) {
                break;
            }
            if newer.iter().all(|known| known.inode != inode) {
                newer.push_front(LogFile {
                    reader: BufReader::new(file),
                    inode,
                    offset: 0,
                    end: 0,
                });
            }
        }
        Ok(newer)
    }
}

impl LogFile {
    pub(super) fn file(&self) -> &File {
        self.reader.get_ref()
    }

    /// Appends to `line` until that is complete or too long, or the snapshot ends. Returns the number of bytes.
    fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<usize> {
        let capacity = (record::BYTES_MAX - line.len()) as u64;
        let limit = capacity.min(self.end.saturating_sub(self.offset));
        let read = self.reader.by_ref().take(limit).read_until(b'\n', line)?;
        self.offset += read as u64;
        Ok(read)
    }
}

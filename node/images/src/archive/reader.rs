//! Reads tar archives from untrusted sources with bounded memory.
//!
//! It accepts the same archives as Docker's reader, with the same result. Header fields are decoded by the `tar` crate,
//! but that crate's reader is not used: it ends a PAX record at the first newline, which binary attributes contain, and
//! supports only one of the four sparse file formats. Sources: POSIX, `pax`; GNU tar, "Basic Tar Format" and "Storing
//! Sparse Files"; Go, `archive/tar`.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use tar::{EntryType, Header};

mod pax;
mod sparse;

pub use self::pax::PaxRecords;
use sparse::{Part, SparseMap};

/// Upper bound on the headers of one entry in bytes; archives with more are refused. Source: Go, `archive/tar`,
/// `maxSpecialFileSize`, which is Docker's limit for each of them.
pub const HEADER_BYTES_MAX: u64 = 1 << 20;
/// Additional bytes that may be read with them, such as the blocks that declare their length.
const FRAME_BYTES_MAX: u64 = 8 * BLOCK_BYTES;
/// Size of a block of an archive in bytes.
const BLOCK_BYTES: u64 = 512;

/// Calls `visit` for each entry of an archive, stopping at the first error. `failed` converts errors in reading the
/// archive itself.
pub fn read_entries<R: Read + Seek, E>(
    archive: R,
    failed: impl Fn(io::Error) -> E,
    mut visit: impl FnMut(&mut Entry<'_, R>) -> Result<(), E>,
) -> Result<(), E> {
    let mut source = Source {
        inner: archive,
        position: 0,
        budget: 0,
    };

    loop {
        source.budget = HEADER_BYTES_MAX + FRAME_BYTES_MAX;
        let Some(mut entry) = next_entry(&mut source).map_err(&failed)? else {
            return Ok(());
        };
        visit(&mut entry)?;
        entry.skip_rest().map_err(&failed)?;
    }
}

/// An entry of an archive. Reading from it yields its content, with zeros where a sparse file has holes.
pub struct Entry<'a, R> {
    source: &'a mut Source<R>,
    header: Header,
    kind: EntryType,
    path: Vec<u8>,
    link: Vec<u8>,
    records: PaxRecords,
    /// Bytes of the content that are still to be read from the archive.
    remaining: u64,
    /// Bytes after the content, up to the next block.
    padding: u64,
    /// The map of data and holes, if the file is sparse.
    map: Option<SparseMap>,
}

impl<R> Entry<'_, R> {
    /// Returns the header. PAX records may override its fields.
    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn kind(&self) -> EntryType {
        self.kind
    }

    /// Returns the path exactly as it is stored in the archive.
    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// Returns the target of a link. It is meaningless for other entries.
    pub fn link(&self) -> &[u8] {
        &self.link
    }

    pub fn records(&self) -> &PaxRecords {
        &self.records
    }

    /// Returns the number of unread bytes of content.
    pub fn size(&self) -> u64 {
        self.map
            .as_ref()
            .map_or(self.remaining, SparseMap::remaining)
    }

    /// Returns the offset of the unread content in the archive; `None` for a sparse file, which is not contiguous.
    pub fn position(&self) -> Option<u64> {
        self.map.is_none().then_some(self.source.position)
    }
}

impl<R: Read + Seek> Entry<'_, R> {
    fn skip_rest(&mut self) -> io::Result<()> {
        self.source.skip(self.remaining)?;
        // Docker's reader accepts an archive that ends without the padding of its last entry.
        let mut padding = self.source.by_ref().take(self.padding);
        io::copy(&mut padding, &mut io::sink())?;
        Ok(())
    }
}

impl<R: Read> Read for Entry<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let part = match &mut self.map {
            Some(map) => map.part(),
            None => Part::Data(self.remaining),
        };
        let (Part::Data(length) | Part::Hole(length)) = part;
        let wanted = buffer
            .len()
            .min(usize::try_from(length).unwrap_or(usize::MAX));
        // The zstd decoder fails after repeated empty reads.
        if wanted == 0 {
            return Ok(0);
        }

        let buffer = &mut buffer[..wanted];
        let count = if matches!(part, Part::Hole(_)) {
            buffer.fill(0);
            wanted
        } else {
            let count = self.source.read(buffer)?;
            if count == 0 {
                return Err(truncated());
            }
            self.remaining -= count as u64;
            count
        };

        if let Some(map) = &mut self.map {
            map.advance(count as u64);
        }
        Ok(count)
    }
}

/// Reads the headers of the next entry. Returns `None` at the end of the archive.
fn next_entry<R: Read + Seek>(source: &mut Source<R>) -> io::Result<Option<Entry<'_, R>>> {
    let mut long_path = None;
    let mut long_link = None;
    let mut records = None;

    loop {
        let mut header = Header::new_old();
        if !source.header(header.as_mut_bytes())? || header.as_bytes().iter().all(|byte| *byte == 0)
        {
            let expects_entry = long_path.is_some() || long_link.is_some() || records.is_some();
            if expects_entry {
                return Err(truncated());
            }
            return Ok(None);
        }

        // A fuzzer could change no field of a header otherwise.
        if !cfg!(fuzzing) {
            verify_checksum(&header)?;
        }
        match header.entry_type() {
            EntryType::GNULongName => long_path = Some(until_nul(source.extension(&header)?)),
            EntryType::GNULongLink => long_link = Some(until_nul(source.extension(&header)?)),
            EntryType::XHeader => records = Some(PaxRecords::parse(source.extension(&header)?)?),
            // Docker ignores global records.
            EntryType::XGlobalHeader => source.skip(padded_size(header.entry_size()?)?)?,
            _ => {
                let records = records.unwrap_or_default();
                let path = long_path.unwrap_or_else(|| entry_path(&header, &records));
                let link = long_link.unwrap_or_else(|| link_target(&header, &records));
                return Entry::new(source, header, path, link, records).map(Some);
            }
        }
    }
}

fn entry_path(header: &Header, records: &PaxRecords) -> Vec<u8> {
    match records.get(b"path") {
        Some(path) => path.to_vec(),
        None => header.path_bytes().into_owned(),
    }
}

fn link_target(header: &Header, records: &PaxRecords) -> Vec<u8> {
    match records.get(b"linkpath") {
        Some(target) => target.to_vec(),
        None => header.link_name_bytes().unwrap_or_default().into_owned(),
    }
}

impl<'a, R: Read> Entry<'a, R> {
    fn new(
        source: &'a mut Source<R>,
        header: Header,
        mut path: Vec<u8>,
        link: Vec<u8>,
        records: PaxRecords,
    ) -> io::Result<Self> {
        // Old archives mark a directory only by a trailing slash.
        let is_old_directory = header.as_old().linkflag == [0] && path.ends_with(b"/");
        let kind = if is_old_directory {
            EntryType::Directory
        } else {
            header.entry_type()
        };

        let mut remaining = match kind {
            // These have no content, whatever size the header states.
            EntryType::Link | EntryType::Symlink | EntryType::Directory => 0,
            EntryType::Char | EntryType::Block | EntryType::Fifo => 0,
            _ => match records.number(b"size")? {
                Some(size) => size,
                None => header.entry_size()?,
            },
        };
        let padding = padded_size(remaining)? - remaining;

        let map = match kind {
            EntryType::GNUSparse => Some(SparseMap::from_header(&header, source, remaining)?),
            EntryType::Regular => SparseMap::from_records(&records, source, &mut remaining)?,
            _ => None,
        };
        if map.is_some()
            && let Some(name) = records.get(b"GNU.sparse.name")
        {
            path = name.to_vec();
        }

        Ok(Self {
            source,
            header,
            kind,
            path,
            link,
            records,
            remaining,
            padding,
            map,
        })
    }
}

/// An archive being read, with the header budget of its current entry.
struct Source<R> {
    inner: R,
    /// Offset of the next byte to read.
    position: u64,
    /// Bytes that the headers of the current entry may still use.
    budget: u64,
}

impl<R: Read> Source<R> {
    /// Reads a block that belongs to the headers. Returns false if the archive ends before it.
    fn header(&mut self, block: &mut [u8; BLOCK_BYTES as usize]) -> io::Result<bool> {
        self.spend_header_budget(BLOCK_BYTES)?;
        let mut filled = 0;
        while filled < block.len() {
            match self.read(&mut block[filled..])? {
                0 if filled == 0 => return Ok(false),
                0 => return Err(truncated()),
                count => filled += count,
            }
        }
        Ok(true)
    }

    /// Reads the content of an entry that describes the next one.
    fn extension(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let bytes = header.entry_size()?;
        self.spend_header_budget(bytes)?;

        let mut content = Vec::new();
        self.by_ref().take(bytes).read_to_end(&mut content)?;
        let padding = bytes.next_multiple_of(BLOCK_BYTES) - bytes;
        let skipped = io::copy(&mut self.by_ref().take(padding), &mut io::sink())?;
        if content.len() as u64 + skipped < bytes + padding {
            Err(truncated())
        } else {
            Ok(content)
        }
    }

    fn spend_header_budget(&mut self, bytes: u64) -> io::Result<()> {
        let budget = self.budget.checked_sub(bytes);
        self.budget =
            budget.ok_or_else(|| io::Error::other("archive/tar: header field too long"))?;
        Ok(())
    }
}

impl<R: Seek> Source<R> {
    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > 0 {
            let distance = i64::try_from(bytes).map_err(io::Error::other)?;
            self.inner.seek(SeekFrom::Current(distance))?;
            self.position += bytes;
        }
        Ok(())
    }
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

/// Rounds a size up to whole blocks.
fn padded_size(bytes: u64) -> io::Result<u64> {
    bytes
        .checked_next_multiple_of(BLOCK_BYTES)
        .ok_or_else(|| invalid("the archive has an entry that is too large"))
}

/// Verifies a header's checksum. Old implementations sum the bytes as signed numbers.
fn verify_checksum(header: &Header) -> io::Result<()> {
    /// The checksum field itself, which counts as spaces.
    const CHECKSUM_FIELD: Range<usize> = 148..156;

    let mut unsigned = 0;
    let mut signed = 0;
    for (index, &byte) in header.as_bytes().iter().enumerate() {
        let byte = if CHECKSUM_FIELD.contains(&index) {
            b' '
        } else {
            byte
        };
        unsigned += i64::from(byte);
        signed += i64::from(byte.cast_signed());
    }

    let expected = i64::from(header.cksum()?);
    if expected == unsigned || expected == signed {
        Ok(())
    } else {
        Err(invalid("archive header checksum mismatch"))
    }
}

/// Truncates a string at its first NUL byte.
fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(end) = bytes.iter().position(|byte| *byte == 0) {
        bytes.truncate(end);
    }
    bytes
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_owned())
}

fn truncated() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the archive ends within an entry",
    )
}

/// Adds forward seeking to a stream, by reading and discarding the skipped bytes.
pub struct ForwardSeek<R> {
    inner: R,
    position: u64,
}

impl<R: Read> ForwardSeek<R> {
    /// Wraps a stream from which nothing has been read yet.
    pub fn new(inner: R) -> Self {
        Self { inner, position: 0 }
    }
}

impl<R: Read> Read for ForwardSeek<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl<R: Read> Seek for ForwardSeek<R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(distance @ 0..) = position else {
            return Err(io::ErrorKind::Unsupported.into());
        };

        let distance = distance.unsigned_abs();
        let skipped = io::copy(&mut self.by_ref().take(distance), &mut io::sink())?;
        if skipped < distance {
            return Err(truncated());
        }
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests;

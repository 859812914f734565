//! Reads tar archives from untrusted sources with bounded memory.
//!
//! It accepts the same archives as Docker's reader, with the same result. Fields of headers are decoded by the `tar`
//! crate. Its own reader is not used: it ends a PAX record at the first line end, which binary attributes contain, and
//! knows one of the four forms of sparse files. Sources: POSIX, `pax`; GNU tar, "Basic Tar Format" and "Storing Sparse
//! Files"; Go, `archive/tar`.

use std::io::{self, Read, Seek, SeekFrom};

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

/// Calls `visit` for each entry of an archive, until it fails. `failed` converts errors of the archive itself.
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
    /// Returns the header, whose fields the records may replace.
    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn kind(&self) -> EntryType {
        self.kind
    }

    /// Returns the path as the archive has it.
    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// Returns the target of a link; for other entries it means nothing.
    pub fn link(&self) -> &[u8] {
        &self.link
    }

    pub fn records(&self) -> &PaxRecords {
        &self.records
    }

    /// Returns the length of the content in bytes that is not read yet.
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
        // Docker's reader takes an archive that ends without the padding of its last entry.
        io::copy(
            &mut self.source.by_ref().take(self.padding),
            &mut io::sink(),
        )
        .map(drop)
    }
}

impl<R: Read> Read for Entry<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let part = self
            .map
            .as_mut()
            .map_or(Part::Data(self.remaining), SparseMap::part);
        let (Part::Data(length) | Part::Hole(length)) = part;
        let budget = buffer
            .len()
            .min(usize::try_from(length).unwrap_or(usize::MAX));
        let buffer = &mut buffer[..budget];
        // The zstd decoder fails after repeated empty reads.
        if budget == 0 {
            return Ok(0);
        }
        let count = if matches!(part, Part::Hole(_)) {
            buffer.fill(0);
            budget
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
            let is_announced = long_path.is_some() || long_link.is_some() || records.is_some();
            return if is_announced {
                Err(truncated())
            } else {
                Ok(None)
            };
        }
        verify_checksum(&header)?;
        match header.entry_type() {
            EntryType::GNULongName => long_path = Some(until_nul(source.extension(&header)?)),
            EntryType::GNULongLink => long_link = Some(until_nul(source.extension(&header)?)),
            EntryType::XHeader => records = Some(PaxRecords::parse(source.extension(&header)?)?),
            // Docker ignores global records.
            EntryType::XGlobalHeader => source.skip(padded_size(header.entry_size()?)?)?,
            _ => {
                let records = records.unwrap_or_default();
                let from_record = |key: &[u8]| records.get(key).map(<[u8]>::to_vec);
                let path = long_path.or_else(|| from_record(b"path"));
                let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
                let link = long_link.or_else(|| from_record(b"linkpath"));
                let link = link
                    .or_else(|| header.link_name_bytes().map(Into::into))
                    .unwrap_or_default();
                return Entry::new(source, header, path, link, records).map(Some);
            }
        }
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
            // They have no content, whatever size the header names.
            EntryType::Link | EntryType::Symlink | EntryType::Directory => 0,
            EntryType::Char | EntryType::Block | EntryType::Fifo => 0,
            _ => records
                .number(b"size")?
                .map_or_else(|| header.entry_size(), Ok)?,
        };
        let padding = padded_size(remaining)? - remaining;
        let map = match kind {
            EntryType::GNUSparse => Some(SparseMap::from_header(&header, source, remaining)?),
            EntryType::Regular => SparseMap::from_records(&records, source, &mut remaining)?,
            _ => None,
        };
        if let Some(name) = records.get(b"GNU.sparse.name").filter(|_| map.is_some()) {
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
    /// Number of bytes before the next one that is read.
    position: u64,
    /// Bytes that the headers of the present entry may still take.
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
            self.inner.seek(SeekFrom::Current(
                i64::try_from(bytes).map_err(io::Error::other)?,
            ))?;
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

/// Verifies a header's checksum. Old programs sum the bytes as signed numbers.
fn verify_checksum(header: &Header) -> io::Result<()> {
    let bytes = header.as_bytes().iter().enumerate();
    let counted = bytes.map(|(index, byte)| {
        if (148..156).contains(&index) {
            b' '
        } else {
            *byte
        }
    });
    let (unsigned, signed) = counted.fold((0i64, 0i64), |(unsigned, signed), byte| {
        (
            unsigned + i64::from(byte),
            signed + i64::from(byte.cast_signed()),
        )
    });
    let want = i64::from(header.cksum()?);
    if want == unsigned || want == signed {
        Ok(())
    } else {
        Err(invalid("archive header checksum mismatch"))
    }
}

/// Truncates a text at its first zero byte.
fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(
        bytes
            .iter()
            .position(|byte| *byte == 0)
            .unwrap_or(bytes.len()),
    );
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

/// A stream with forward seeks, for which it reads the skipped bytes.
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
        let skipped = io::copy(
            &mut self.by_ref().take(distance.unsigned_abs()),
            &mut io::sink(),
        )?;
        if skipped < distance.unsigned_abs() {
            return Err(truncated());
        }
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests;

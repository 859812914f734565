//! Sparse files in tar archives, which store only the data and a map of its offsets.
//!
//! GNU tar has used four formats for the map: in blocks after the header, in PAX records (versions 0.0 and 0.1), and
//! before the data (1.0). Source: GNU tar, "Storing Sparse Files".

use std::collections::VecDeque;
use std::io::{self, Read};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::pax::{PaxRecords, number};
use super::{BLOCK_BYTES, Source, invalid, truncated};

/// The offset and length of a run of data, in bytes.
type Extent = (u64, u64);

/// The layout of the unread part of a sparse file.
pub(super) struct SparseMap {
    /// The extents that have not been read completely.
    extents: VecDeque<Extent>,
    position: u64,
    /// Length of the file in bytes.
    size: u64,
}

/// The next run of a file, with its length in bytes.
pub(super) enum Part {
    Data(u64),
    Hole(u64),
}

impl SparseMap {
    /// Reads the map of a GNU sparse entry. The archive has `stored` bytes of data.
    pub(super) fn from_header(
        header: &Header,
        source: &mut Source<impl Read>,
        stored: u64,
    ) -> io::Result<Self> {
        let gnu = header
            .as_gnu()
            .ok_or_else(|| invalid("a sparse file has no GNU tar header"))?;

        let mut extents = VecDeque::new();
        add_extents(&mut extents, &gnu.sparse)?;
        let mut is_extended = gnu.is_extended();
        while is_extended {
            let mut more = GnuExtSparseHeader::new();
            if !source.header(more.as_mut_bytes())? {
                return Err(truncated());
            }
            add_extents(&mut extents, more.sparse())?;
            is_extended = more.is_extended();
        }

        Self::new(extents, gnu.real_size()?, stored)
    }

    /// Reads the map of a regular file if its records mark it as sparse. `stored` is the size of the entry in the
    /// archive; the size of the map is subtracted from it.
    pub(super) fn from_records(
        records: &PaxRecords,
        source: &mut Source<impl Read>,
        stored: &mut u64,
    ) -> io::Result<Option<Self>> {
        if !records
            .iter()
            .any(|(key, _)| key.starts_with(b"GNU.sparse."))
        {
            return Ok(None);
        }

        let extents = match (
            records.get(b"GNU.sparse.major"),
            records.get(b"GNU.sparse.minor"),
        ) {
            (Some(b"1"), Some(b"0")) => read_extents(source, stored)?,
            (None, None) | (Some(b"0"), Some(b"0" | b"1")) => pax_extents(records)?,
            _ => return Err(invalid("a sparse file has an unknown format version")),
        };

        let size = match records.number(b"GNU.sparse.realsize")? {
            Some(size) => size,
            None => records
                .number(b"GNU.sparse.size")?
                .ok_or_else(|| invalid("a sparse file has no size"))?,
        };
        Self::new(extents, size, *stored).map(Some)
    }

    fn new(extents: VecDeque<Extent>, size: u64, stored: u64) -> io::Result<Self> {
        let mut end = 0;
        let mut bytes = 0u64;
        for (offset, length) in &extents {
            end = match offset.checked_add(*length) {
                Some(next_end) if *offset >= end && next_end <= size => next_end,
                _ => return Err(invalid("the extents of a sparse file overlap or exceed it")),
            };
            bytes += length;
        }

        if bytes != stored {
            return Err(invalid(
                "the data size of a sparse file does not match its map",
            ));
        }

        Ok(Self {
            extents,
            position: 0,
            size,
        })
    }

    /// Returns the number of unread bytes.
    pub(super) fn remaining(&self) -> u64 {
        self.size - self.position
    }

    pub(super) fn part(&mut self) -> Part {
        while let Some((offset, length)) = self.extents.front() {
            if self.position < *offset {
                return Part::Hole(offset - self.position);
            }
            if self.position < offset + length {
                return Part::Data(offset + length - self.position);
            }
            self.extents.pop_front();
        }
        Part::Hole(self.remaining())
    }

    /// Advances within the current part.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.position += bytes;
    }
}

fn add_extents(extents: &mut VecDeque<Extent>, parts: &[GnuSparseHeader]) -> io::Result<()> {
    for part in parts.iter().filter(|part| !part.is_empty()) {
        extents.push_back((part.offset()?, part.length()?));
    }
    Ok(())
}

/// Returns the map in the PAX records: either a pair of records for each extent, or one record with all numbers.
fn pax_extents(records: &PaxRecords) -> io::Result<VecDeque<Extent>> {
    let mut numbers = Vec::new();
    for (key, value) in records.iter() {
        match key {
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => numbers.push(number(value)?),
            b"GNU.sparse.map" if !value.is_empty() => {
                for digits in value.split(|byte| *byte == b',') {
                    numbers.push(number(digits)?);
                }
            }
            _ => {}
        }
    }
    pairs(&numbers)
}

/// Reads the map that precedes the data: the number of extents, then the offset and length of each. It has one number
/// per line, and is padded to whole blocks.
fn read_extents(source: &mut Source<impl Read>, stored: &mut u64) -> io::Result<VecDeque<Extent>> {
    let mut numbers = Vec::new();
    let mut digits = Vec::new();
    loop {
        let mut block = [0; BLOCK_BYTES as usize];
        *stored = stored
            .checked_sub(BLOCK_BYTES)
            .ok_or_else(|| invalid("the map of a sparse file exceeds its entry"))?;
        if !source.header(&mut block)? {
            return Err(truncated());
        }

        for byte in block {
            if byte != b'\n' {
                digits.push(byte);
                continue;
            }

            numbers.push(number(&digits)?);
            digits.clear();
            if numbers[0].checked_mul(2) == Some(numbers.len() as u64 - 1) {
                return pairs(&numbers[1..]);
            }
        }
    }
}

fn pairs(numbers: &[u64]) -> io::Result<VecDeque<Extent>> {
    let (pairs, rest) = numbers.as_chunks();
    if !rest.is_empty() {
        return Err(invalid("the map of a sparse file lacks a length"));
    }
    Ok(pairs
        .iter()
        .map(|[offset, length]| (*offset, *length))
        .collect())
}

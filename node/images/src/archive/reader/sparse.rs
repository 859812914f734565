//! Sparse files in tar archives, which store only the data and a map of its offsets.
//!
//! GNU tar has written the map in four forms: in blocks after the header, in records (versions 0.0 and 0.1), and before
//! the data (1.0). Source: GNU tar, "Storing Sparse Files".

use std::collections::VecDeque;
use std::io::{self, Read};

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::pax::{PaxRecords, number};
use super::{BLOCK_BYTES, Source, invalid, truncated};

/// The offset and length of a run of data, in bytes.
type Extent = (u64, u64);

/// The rest of a sparse file.
pub(super) struct SparseMap {
    /// The data that is still to come.
    extents: VecDeque<Extent>,
    at: u64,
    /// Length of the file in bytes.
    size: u64,
}

/// What comes next in a file, and for how many bytes.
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
            .ok_or_else(|| invalid("a sparse file has no header of GNU tar"))?;
        let mut extents = VecDeque::new();
        let mut add = |parts: &[GnuSparseHeader]| {
            for part in parts.iter().filter(|part| !part.is_empty()) {
                extents.push_back((part.offset()?, part.length()?));
            }
            io::Result::Ok(())
        };
        add(&gnu.sparse)?;
        let mut is_extended = gnu.is_extended();
        while is_extended {
            let mut more = GnuExtSparseHeader::new();
            if !source.header(more.as_mut_bytes())? {
                return Err(truncated());
            }
            add(more.sparse())?;
            is_extended = more.is_extended();
        }
        Self::new(extents, gnu.real_size()?, stored)
    }

    /// Reads the map of a regular file, if its records say that it has one. `stored` are the bytes that the archive has
    /// for the file; those of the map are subtracted.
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
            _ => return Err(invalid("a sparse file has a version that is not known")),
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
            let fits = offset.checked_add(*length).filter(|end| *end <= size);
            let Some(next) = fits.filter(|_| *offset >= end) else {
                return Err(invalid("the extents of a sparse file overlap or exceed it"));
            };
            end = next;
            bytes += length;
        }
        if bytes != stored {
            return Err(invalid(
                "a sparse file has more or less data than its map says",
            ));
        }
        Ok(Self {
            extents,
            at: 0,
            size,
        })
    }

    /// Returns the rest of the file in bytes.
    pub(super) fn remaining(&self) -> u64 {
        self.size - self.at
    }

    pub(super) fn part(&mut self) -> Part {
        while let Some((offset, length)) = self.extents.front() {
            if self.at < *offset {
                return Part::Hole(offset - self.at);
            }
            if self.at < offset + length {
                return Part::Data(offset + length - self.at);
            }
            self.extents.pop_front();
        }
        Part::Hole(self.remaining())
    }

    /// Advances within the current part.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.at += bytes;
    }
}

/// Returns the map in the records: pairs of them, or one with all numbers.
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

/// Reads the map before the data: the number of extents, and offset and length of each, one a line and filled up to
/// whole blocks.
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

//! The records of a PAX header, which override fields of an entry's own header and add attributes to it.
//!
//! A record consists of its length, a key, a value and a newline: `30 mtime=1350244992.023960108`. The value may itself
//! contain newlines. Source: POSIX, `pax`, "pax Extended Header".

use std::io;

use super::invalid;

/// The records of one entry, all of which are well-formed.
#[derive(Default)]
pub struct PaxRecords(Vec<u8>);

impl PaxRecords {
    pub(super) fn parse(bytes: Vec<u8>) -> io::Result<Self> {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            (_, rest) =
                split(rest).ok_or_else(|| invalid("the archive has an invalid PAX header"))?;
        }
        Ok(Self(bytes))
    }

    /// Returns the keys and values in archive order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let (record, after) = split(rest)?;
            rest = after;
            Some(record)
        })
    }

    /// Returns the last value of a key. An empty value counts as missing.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.iter()
            .filter(|(found, _)| *found == key)
            .last()
            .map(|(_, value)| value)
            .filter(|value| !value.is_empty())
    }

    /// Returns the value of a key as an integer.
    pub fn number(&self, key: &[u8]) -> io::Result<Option<u64>> {
        self.get(key).map(number).transpose()
    }
}

pub(super) fn number(digits: &[u8]) -> io::Result<u64> {
    let parsed = std::str::from_utf8(digits)
        .ok()
        .and_then(|digits| digits.parse().ok());
    parsed.ok_or_else(|| {
        invalid(&format!(
            "the archive has an invalid number: {}",
            digits.escape_ascii()
        ))
    })
}

type Record<'a> = (&'a [u8], &'a [u8]);

/// Splits off the first record.
fn split(bytes: &[u8]) -> Option<(Record<'_>, &[u8])> {
    let space = bytes.iter().position(|byte| *byte == b' ')?;
    let length = usize::try_from(number(&bytes[..space]).ok()?).ok()?;
    let (record, rest) = bytes.split_at_checked(length)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    Some(((&record[..equals], &record[equals + 1..]), rest))
}

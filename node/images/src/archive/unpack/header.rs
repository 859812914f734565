//! Reads the headers of an archive's entry: path, mode, owner, attributes and time.

use std::io;

use rustix::fs::{Gid, Timespec, Timestamps, Uid};

use super::ArchiveKind;
use crate::archive::reader::Entry;
use crate::error::ImageError;

/// Splits a path of the archive into its components. The target itself has none.
///
/// As in Docker, a path in a layer is resolved as in a container: it may begin with a slash, and `..` stops at the
/// root. Volumes have no need for such paths, so they are refused there. Components may be arbitrary bytes.
pub(super) fn components(
    path: &[u8],
    archive_kind: ArchiveKind,
) -> Result<Vec<Vec<u8>>, ImageError> {
    if path.contains(&0) {
        return Err(invalid_path(path, archive_kind, "a path with a zero byte"));
    }
    if archive_kind == ArchiveKind::Volume && path.starts_with(b"/") {
        return Err(invalid_path(path, archive_kind, "an absolute path"));
    }

    let mut names: Vec<Vec<u8>> = Vec::new();
    for name in path.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." if archive_kind == ArchiveKind::Volume => {
                return Err(invalid_path(path, archive_kind, "a path that escapes it"));
            }
            b".." => drop(names.pop()),
            name => names.push(name.to_owned()),
        }
    }
    Ok(names)
}

fn invalid_path(path: &[u8], archive_kind: ArchiveKind, what: &str) -> ImageError {
    let noun = archive_kind.noun();
    let display_path = path.escape_ascii();
    ImageError::Invalid(format!("{noun} holds {what}: {display_path}"))
}

/// Returns the parsed `value` of a numeric header field. An empty field counts as zero, as in other tar readers.
pub(super) fn number<T: Default>(field: &[u8], value: io::Result<T>) -> Result<T, ImageError> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) {
        return Ok(T::default());
    }
    value.map_err(ImageError::archive)
}

pub(super) fn mode<R>(entry: &Entry<'_, R>) -> Result<u32, ImageError> {
    let header = entry.header();
    Ok(number(&header.as_old().mode, header.mode())? & 0o7777)
}

pub(super) fn owner<R>(entry: &Entry<'_, R>) -> Result<(Uid, Gid), ImageError> {
    let header = entry.header();
    let uid = owner_id(entry, b"uid", &header.as_old().uid, header.uid())?;
    let gid = owner_id(entry, b"gid", &header.as_old().gid, header.gid())?;
    Ok((Uid::from_raw(uid), Gid::from_raw(gid)))
}

/// Returns a user or group ID from the PAX record `key`, or else from a header field and its parsed `value`.
fn owner_id<R>(
    entry: &Entry<'_, R>,
    key: &[u8],
    field: &[u8],
    value: io::Result<u64>,
) -> Result<u32, ImageError> {
    let id = match entry.records().number(key).map_err(ImageError::archive)? {
        Some(id) => id,
        None => number(field, value)?,
    };

    // `chown` treats `u32::MAX` as "leave unchanged".
    match u32::try_from(id) {
        Ok(id) if id != u32::MAX => Ok(id),
        _ => Err(ImageError::Invalid(
            "layer holds a user or group ID beyond 32 bits".to_owned(),
        )),
    }
}

/// Returns the extended attributes that an archive of this kind may set.
pub(super) fn xattrs<'a, R>(
    entry: &'a Entry<'_, R>,
    archive_kind: ArchiveKind,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let named = entry
        .records()
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, value)));
    named.filter(move |(name, _)| archive_kind.is_allowed(name))
}

/// Returns the modification time of a file, with fractions of a second if the archive has them.
pub(super) fn mtime<R>(entry: &Entry<'_, R>, archive_kind: ArchiveKind) -> Timespec {
    let exact = entry
        .records()
        .get(b"mtime")
        .and_then(|text| parse_time(std::str::from_utf8(text).ok()?));
    let time = exact.unwrap_or_else(|| {
        let seconds = entry.header().mtime().unwrap_or(0);
        whole_seconds(i64::try_from(seconds).unwrap_or(0))
    });

    // Docker counts nanoseconds since 1970, and resets times that do not fit.
    let fits = (0..=i64::MAX / 1_000_000_000).contains(&time.tv_sec);
    if archive_kind != ArchiveKind::Volume && !fits {
        return whole_seconds(0);
    }
    time
}

fn whole_seconds(seconds: i64) -> Timespec {
    Timespec {
        tv_sec: seconds,
        tv_nsec: 0,
    }
}

/// Parses seconds with a fraction. Source: POSIX, `pax`, "Extended header file times".
fn parse_time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: String = fraction
        .chars()
        .chain("000000000".chars())
        .take(9)
        .collect();
    Some(Timespec {
        tv_sec: seconds.parse().ok()?,
        tv_nsec: nanos.parse::<u32>().ok()?.into(),
    })
}

pub(super) fn times(time: Timespec) -> Timestamps {
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

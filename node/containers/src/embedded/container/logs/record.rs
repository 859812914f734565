//! Parses the lines of a log file, whose format [`crate::embedded::supervisor::stdio::output`] describes.

use bytes::Bytes;
use shoal_protocol::WallTime;

use crate::driver::{LogLine, LogStream};
use crate::embedded::supervisor::stdio::output::{FILE_NUMBER_PREFIX, LINE_BYTES_MAX};

/// Upper bound in bytes on a line with its timestamp and kind. Longer lines are not from a supervisor.
pub(super) const BYTES_MAX: usize = LINE_BYTES_MAX + 40;

/// Parses the line with which each file after the first begins.
pub(super) fn file_number(line: &[u8]) -> Option<u64> {
    std::str::from_utf8(line)
        .ok()?
        .strip_prefix(FILE_NUMBER_PREFIX)?
        .trim_end()
        .parse()
        .ok()
}

/// Parses a stored line: `SECONDS.NANOS KIND TEXT`, where the kind is `F` for a full line and `P` for a partial one.
pub(super) fn parse(stream: LogStream, line: &[u8]) -> Option<LogLine> {
    let line = line.strip_suffix(b"\n")?;
    let mut parts = line.splitn(3, |byte| *byte == b' ');
    let stamp = parts.next()?;
    let kind = parts.next()?;
    let text = parts.next()?;

    let (seconds, nanos) = std::str::from_utf8(stamp).ok()?.split_once('.')?;
    let seconds: u64 = seconds.parse().ok()?;
    let nanos: u64 = nanos.parse().ok()?;
    let time = WallTime(seconds.checked_mul(1_000_000_000)?.checked_add(nanos)?);

    let mut bytes = text.to_vec();
    match kind {
        b"F" => bytes.push(b'\n'),
        b"P" => {}
        _ => return None,
    }
    Some(LogLine {
        stream,
        time,
        bytes: Bytes::from(bytes),
    })
}

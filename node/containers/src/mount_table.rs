//! Parses the mounts of a process. Source: proc(5), `mountinfo`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of the table.
#[derive(Debug)]
pub(crate) struct MountEntry {
    /// The file system, as `MAJOR:MINOR`.
    pub(crate) device: String,
    /// The mounted path within that file system.
    pub(crate) source: OsString,
    pub(crate) point: PathBuf,
    /// The type of the file system.
    pub(crate) kind: String,
    /// True if neither the mount nor its file system is read-only.
    pub(crate) is_writable: bool,
}

/// Returns the mounts in the order of the table, without malformed lines.
pub(crate) fn parse(table: &str) -> impl Iterator<Item = MountEntry> {
    table.lines().filter_map(|line| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mount: Vec<&str> = mount.split(' ').collect();
        let filesystem: Vec<&str> = filesystem.split(' ').collect();
        let ([_, _, device, source, point, options, ..], [kind, _, super_options, ..]) =
            (&mount[..], &filesystem[..])
        else {
            return None;
        };

        Some(MountEntry {
            device: (*device).to_owned(),
            source: unescape(source),
            point: unescape(point).into(),
            kind: (*kind).to_owned(),
            is_writable: is_writable(options) && is_writable(super_options),
        })
    })
}

fn is_writable(options: &str) -> bool {
    options.split(',').any(|option| option == "rw")
}

/// Decodes a path in which the kernel wrote characters such as spaces as a backslash and three octal digits.
fn unescape(text: &str) -> OsString {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();

    for part in parts {
        let digits = part.get(..3);
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[3..]);
            }
            None => bytes.extend(part.as_bytes()),
        }
    }
    OsString::from_vec(bytes)
}

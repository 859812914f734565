//! Converts the whiteouts of a layer, which hide files of lower layers, to those of overlayfs.

use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Mode, XattrFlags, fsetxattr, makedev, mknodat, openat};
use rustix::io::Errno;

use super::parents::DIRECTORY;
use crate::overlayfs::opaque_attribute;

pub(super) const PREFIX: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Unpacks an entry if its name marks it as a whiteout. Returns false if it is not one.
///
/// As in Docker, a directory that follows a whiteout of the same name in the layer exposes the files of lower layers
/// again.
pub(super) fn unpack(parent: &OwnedFd, name: &[u8]) -> rustix::io::Result<bool> {
    let Some(hidden) = name.strip_prefix(PREFIX) else {
        return Ok(false);
    };

    if name == OPAQUE {
        set_opaque(&openat(parent, ".", DIRECTORY, Mode::empty())?)?;
        return Ok(true);
    }
    // Other names with a double prefix are aufs metadata.
    if hidden.starts_with(PREFIX) || matches!(hidden, b"" | b"." | b"..") {
        return Ok(true);
    }

    match mknodat(
        parent,
        hidden,
        FileType::CharacterDevice,
        Mode::empty(),
        makedev(0, 0),
    ) {
        // The layer already has an entry of this name. If that is a directory, only its content in lower layers is
        // hidden.
        Err(Errno::EXIST) => {
            if let Ok(directory) = openat(parent, hidden, DIRECTORY, Mode::empty()) {
                set_opaque(&directory)?;
            }
        }
        other => other?,
    }
    Ok(true)
}

fn set_opaque(directory: &OwnedFd) -> rustix::io::Result<()> {
    fsetxattr(directory, opaque_attribute(), b"y", XattrFlags::empty())
}

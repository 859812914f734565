//! Turns the whiteouts of a layer, which hide files of the layers below it, into those of overlayfs.

use std::os::fd::OwnedFd;

use rustix::fs::{FileType, Mode, XattrFlags, fsetxattr, makedev, mknodat, openat};
use rustix::io::Errno;

use super::parents::DIRECTORY;
use crate::overlayfs::opaque_attribute;

pub(super) const PREFIX: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Unpacks an entry if its name makes it a whiteout. Returns false if it is none.
///
/// A directory that the layer has after a whiteout of the same name shows the files of lower layers again, as it does
/// with Docker.
pub(super) fn unpack(parent: &OwnedFd, name: &[u8]) -> rustix::io::Result<bool> {
    let Some(hidden) = name.strip_prefix(PREFIX) else {
        return Ok(false);
    };
    if name == OPAQUE {
        set_opaque(&openat(parent, ".", DIRECTORY, Mode::empty())?)?;
        return Ok(true);
    }
    // Other names that begin like this are bookkeeping of aufs.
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
        // The layer has an entry of this name already. If that is a directory, only its content in lower layers is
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

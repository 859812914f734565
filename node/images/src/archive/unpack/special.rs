//! Unpacks special files: links, FIFOs and devices.

use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, XattrFlags, chmod, chownat, linkat, makedev, mknodat, openat,
    setxattr, statat, symlinkat, utimensat,
};
use rustix::io::Errno;
use tar::EntryType;

use super::header::{mode, mtime, number, times, xattrs};
use super::{ArchiveKind, Unpacker};
use crate::archive::reader::Entry;
use crate::error::ImageError;
use crate::overlayfs::is_in_user_namespace;

impl Unpacker {
    pub(super) fn create_special<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let failed = |error: Errno| ImageError::entry(display_path, error);
        let (kind, device) = match entry.kind() {
            EntryType::Link => return self.create_hard_link(entry, parent, name, display_path),
            EntryType::Symlink => {
                if entry.link().is_empty() || entry.link().contains(&0) {
                    return Err(ImageError::Invalid(format!(
                        "{} holds a symbolic link with an invalid target: {display_path}",
                        self.archive_kind.noun()
                    )));
                }
                self.remove_existing(parent, name).map_err(failed)?;
                symlinkat(entry.link(), parent, name).map_err(failed)?;
                return self.set_special_metadata(entry, parent, name, display_path);
            }
            EntryType::Fifo => (FileType::Fifo, 0),
            EntryType::Char => (FileType::CharacterDevice, device(entry)?),
            EntryType::Block => (FileType::BlockDevice, device(entry)?),
            other => {
                let text = format!(
                    "{} holds {display_path} of unknown type {other:?}",
                    self.archive_kind.noun()
                );
                return Err(ImageError::Invalid(text));
            }
        };
        self.remove_existing(parent, name).map_err(failed)?;
        match mknodat(parent, name, kind, Mode::empty(), device) {
            // A user namespace cannot create devices. Containers get their own `/dev`, so Docker skips them too.
            Err(Errno::PERM)
                if self.archive_kind == ArchiveKind::Layer && is_in_user_namespace() =>
            {
                return Ok(());
            }
            created => created.map_err(failed)?,
        }
        self.set_special_metadata(entry, parent, name, display_path)
    }

    fn create_hard_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let noun = self.archive_kind.noun();
        let refused = |what: &str| {
            let target = String::from_utf8_lossy(entry.link());
            ImageError::Invalid(format!(
                "{noun} holds a hard link, {display_path}, to {target}, {what}"
            ))
        };
        let target = self.target_components(entry.link())?;
        let (target_name, target_parents) = target
            .split_last()
            .ok_or_else(|| refused("which is the root"))?;
        let failed = |error: Errno| match error {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP => {
                refused("which is not in it before the link")
            }
            Errno::PERM => refused("which is a directory"),
            error => ImageError::entry(display_path, error),
        };
        let target_parent = self.open(&target_parents.join(&b'/')).map_err(failed)?;
        self.remove_existing(parent, name).map_err(failed)?;
        linkat(&target_parent, target_name, parent, name, AtFlags::empty()).map_err(failed)?;
        // With Docker, the last entry of a file decides on its attributes. Volumes have them with the first one.
        if self.archive_kind != ArchiveKind::Volume {
            self.set_special_metadata(entry, parent, name, display_path)
        } else {
            Ok(())
        }
    }

    /// Sets what [`Unpacker::set_metadata`] sets, without opening the entry: opening a device may have side effects.
    fn set_special_metadata<R: Read>(
        &self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let failed = |error: Errno| ImageError::entry(display_path, error);
        let (uid, gid) = self.owner(entry)?;
        chownat(
            parent,
            name,
            Some(uid),
            Some(gid),
            AtFlags::SYMLINK_NOFOLLOW,
        )
        .map_err(failed)?;
        let status = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(failed)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
            let handle = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let handle = openat(parent, name, handle, Mode::empty()).map_err(failed)?;
            let node = format!("/proc/self/fd/{}", handle.as_raw_fd());
            for (attribute, value) in xattrs(entry, self.archive_kind) {
                match setxattr(&*node, attribute, value, XattrFlags::empty()) {
                    // Only files and directories have `user.*` attributes.
                    Err(Errno::PERM) if attribute.starts_with(b"user.") => {}
                    other => other.map_err(failed)?,
                }
            }
            chmod(&*node, Mode::from_raw_mode(mode(entry)?)).map_err(failed)?;
        } else if entry.kind() == EntryType::Link {
            return Ok(());
        }
        let times = times(mtime(entry, self.archive_kind));
        utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(failed)
    }
}

/// Returns the number of a device. Old headers have none.
fn device<R>(entry: &Entry<'_, R>) -> Result<u64, ImageError> {
    let header = entry.header();
    let major = 329..337;
    let minor = 337..345;
    let half = |field: Range<usize>, value: io::Result<Option<u32>>| {
        number(
            &header.as_bytes()[field],
            value.map(Option::unwrap_or_default),
        )
    };
    Ok(makedev(
        half(major, header.device_major())?,
        half(minor, header.device_minor())?,
    ))
}

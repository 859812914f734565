//! Unpacks special files: links, FIFOs and devices.

use std::io::Read;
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

/// The header fields that hold the number of a device.
const DEVICE_MAJOR_FIELD: Range<usize> = 329..337;
const DEVICE_MINOR_FIELD: Range<usize> = 337..345;

impl Unpacker {
    pub(super) fn create_special<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let (kind, device) = match entry.kind() {
            EntryType::Link => return self.create_hard_link(entry, parent, name, display_path),
            EntryType::Symlink => return self.create_symlink(entry, parent, name, display_path),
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

        self.remove_existing(parent, name)
            .map_err(|error| ImageError::entry(display_path, error))?;
        match mknodat(parent, name, kind, Mode::empty(), device) {
            Ok(()) => {}
            // A user namespace cannot create devices. Containers get their own `/dev`, so Docker skips them too.
            Err(Errno::PERM)
                if self.archive_kind == ArchiveKind::Layer && is_in_user_namespace() =>
            {
                tracing::debug!(path = ?display_path, "skipping a device, which a user namespace cannot create");
                return Ok(());
            }
            Err(error) => return Err(ImageError::entry(display_path, error)),
        }

        self.set_special_metadata(entry, parent, name, display_path)
    }

    fn create_symlink<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        if entry.link().is_empty() || entry.link().contains(&0) {
            return Err(ImageError::Invalid(format!(
                "{} holds a symbolic link with an invalid target: {display_path}",
                self.archive_kind.noun()
            )));
        }

        self.remove_existing(parent, name)
            .and_then(|()| symlinkat(entry.link(), parent, name))
            .map_err(|error| ImageError::entry(display_path, error))?;
        self.set_special_metadata(entry, parent, name, display_path)
    }

    fn create_hard_link<R: Read>(
        &mut self,
        entry: &Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let target = self.target_components(entry.link())?;
        let Some((target_name, target_parents)) = target.split_last() else {
            return Err(self.invalid_hard_link(entry, display_path, "which is the root"));
        };

        let linked = self
            .open(&target_parents.join(&b'/'))
            .and_then(|target_parent| {
                self.remove_existing(parent, name)?;
                linkat(&target_parent, target_name, parent, name, AtFlags::empty())
            });
        linked.map_err(|error| match error {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP => {
                self.invalid_hard_link(entry, display_path, "which does not precede the link")
            }
            Errno::PERM => self.invalid_hard_link(entry, display_path, "which is a directory"),
            error => ImageError::entry(display_path, error),
        })?;

        // In Docker, the last entry of a file determines its attributes. In a volume, the first entry has them.
        if self.archive_kind == ArchiveKind::Volume {
            return Ok(());
        }
        self.set_special_metadata(entry, parent, name, display_path)
    }

    fn invalid_hard_link<R>(
        &self,
        entry: &Entry<'_, R>,
        display_path: &str,
        what: &str,
    ) -> ImageError {
        let noun = self.archive_kind.noun();
        let target = String::from_utf8_lossy(entry.link());
        ImageError::Invalid(format!(
            "{noun} holds a hard link, {display_path}, to {target}, {what}"
        ))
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
        let is_symlink = FileType::from_raw_mode(status.st_mode) == FileType::Symlink;
        if is_symlink && entry.kind() == EntryType::Link {
            return Ok(());
        }

        if !is_symlink {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let handle = openat(parent, name, flags, Mode::empty()).map_err(failed)?;
            let node = format!("/proc/self/fd/{}", handle.as_raw_fd());
            for (attribute, value) in xattrs(entry, self.archive_kind) {
                match setxattr(&*node, attribute, value, XattrFlags::empty()) {
                    // Only files and directories have `user.*` attributes.
                    Err(Errno::PERM) if attribute.starts_with(b"user.") => {}
                    other => other.map_err(failed)?,
                }
            }
            chmod(&*node, Mode::from_raw_mode(mode(entry)?)).map_err(failed)?;
        }

        let times = times(mtime(entry, self.archive_kind));
        utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(failed)
    }
}

/// Returns the number of a device. Old headers have none.
fn device<R>(entry: &Entry<'_, R>) -> Result<u64, ImageError> {
    let header = entry.header();
    let bytes = header.as_bytes();
    let major = number(&bytes[DEVICE_MAJOR_FIELD], header.device_major())?;
    let minor = number(&bytes[DEVICE_MINOR_FIELD], header.device_minor())?;
    Ok(makedev(major.unwrap_or(0), minor.unwrap_or(0)))
}

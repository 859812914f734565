//! Resolves and creates the parent directories of an entry, without leaving the target.
//!
//! The kernel resolves paths with the target as root. Paths in volumes must not pass through symbolic links. Paths in
//! layers may, because builders write files through links of the same layer; a link above the root resolves to the
//! root, as in a container. The last component is created, never followed.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, fchmod, mkdirat, openat, openat2, readlinkat,
    statat, unlinkat,
};
use rustix::io::Errno;
use shoal_fs::remove_tree;

use super::{ArchiveKind, Unpacker};
use crate::error::ImageError;

/// Flags for opening a directory in order to modify it.
pub(super) const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
/// Flags for opening a directory only to look up entries in it.
const LOOKUP: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// Upper bound on the symbolic links in the path of an entry, as in the kernel; entries behind more are refused.
const LINKS_MAX: usize = 40;

impl Unpacker {
    /// Opens a directory of the target.
    pub(super) fn open(&self, path: &[u8]) -> rustix::io::Result<OwnedFd> {
        let within = match self.archive_kind {
            ArchiveKind::Layer | ArchiveKind::Copy => ResolveFlags::IN_ROOT,
            ArchiveKind::Volume => ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        };

        let current = if path.is_empty() { b"." } else { path };
        openat2(
            &self.root,
            current,
            LOOKUP,
            Mode::empty(),
            within | ResolveFlags::NO_MAGICLINKS,
        )
    }

    /// Opens the parent directory of an entry. Creates it if the archive has no entry for it.
    pub(super) fn parent(&mut self, path: &[u8]) -> Result<OwnedFd, ImageError> {
        if let Some((cached, directory)) = &self.parent
            && cached == path
        {
            return directory
                .try_clone()
                .map_err(|error| ImageError::io("failed to unpack", error));
        }

        let directory = match self.open(path) {
            Ok(directory) => directory,
            Err(Errno::NOENT) => {
                let (directory, created) = self
                    .create_parents(path)
                    .map_err(|error| self.parent_error(path, error))?;
                for _ in 0..created {
                    self.count_entry()?;
                }
                directory
            }
            Err(error) => return Err(self.parent_error(path, error)),
        };

        let copy = directory
            .try_clone()
            .map_err(|error| ImageError::io("failed to unpack", error))?;
        self.parent = Some((path.to_owned(), copy));
        Ok(directory)
    }

    fn parent_error(&self, path: &[u8], error: Errno) -> ImageError {
        let noun = self.archive_kind.noun();
        let display_path = String::from_utf8_lossy(path);
        match error {
            Errno::LOOP | Errno::NOTDIR | Errno::XDEV => ImageError::Invalid(format!(
                "{noun} holds an entry below {display_path}, which is not a directory"
            )),
            error => ImageError::entry(&display_path, error),
        }
    }

    /// Opens a directory after creating its missing ancestors, including link targets. Returns how many directories
    /// were created.
    fn create_parents(&self, path: &[u8]) -> rustix::io::Result<(OwnedFd, usize)> {
        let mut remaining: Vec<Vec<u8>> = reversed_components(path).collect();
        // The components resolved so far, without links.
        let mut resolved: Vec<Vec<u8>> = Vec::new();
        let mut current = self.open(b"")?;
        let mut links = 0;
        let mut created = 0;

        while let Some(name) = remaining.pop() {
            match &*name {
                b"" | b"." => continue,
                b".." => {
                    resolved.pop();
                    current = self.open(&resolved.join(&b'/'))?;
                    continue;
                }
                _ => {}
            }

            let next = match openat(&current, &*name, LOOKUP | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOENT) => {
                    self.create_directory(&current, &name)?;
                    created += 1;
                    openat(&current, &*name, LOOKUP | OFlags::NOFOLLOW, Mode::empty())?
                }
                Err(Errno::NOTDIR) if self.archive_kind != ArchiveKind::Volume => {
                    let target =
                        readlinkat(&current, &*name, Vec::new()).map_err(|_| Errno::NOTDIR)?;
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::LOOP);
                    }

                    if target.as_bytes().starts_with(b"/") {
                        resolved.clear();
                        current = self.open(b"")?;
                    }
                    remaining.extend(reversed_components(target.as_bytes()));
                    continue;
                }
                other => other?,
            };
            current = next;
            resolved.push(name);
        }
        Ok((current, created))
    }

    /// Creates a directory unless it exists. Anything else with that name is replaced.
    pub(super) fn ensure_directory(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
    ) -> rustix::io::Result<()> {
        match self.create_directory(parent, name) {
            Err(Errno::EXIST) if openat(parent, name, DIRECTORY, Mode::empty()).is_err() => {
                self.remove_existing(parent, name)?;
                self.create_directory(parent, name)
            }
            Err(Errno::EXIST) => Ok(()),
            other => other,
        }
    }

    /// Creates a directory with the default mode, regardless of the daemon's umask.
    fn create_directory(&self, parent: impl AsFd, name: &[u8]) -> rustix::io::Result<()> {
        let mode = Mode::from_raw_mode(if self.archive_kind == ArchiveKind::Volume {
            0o700
        } else {
            0o755
        });
        mkdirat(&parent, name, mode)?;
        // Not by name, because a running container may have replaced it with a link.
        fchmod(openat(&parent, name, DIRECTORY, Mode::empty())?, mode)
    }

    /// Removes whatever has this name, so that an entry can replace it.
    pub(super) fn remove_existing(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
    ) -> rustix::io::Result<()> {
        let removed = match unlinkat(parent, name, AtFlags::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            Err(Errno::ISDIR) => remove(parent, name),
            other => other,
        };
        // The cached parent may have been resolved through it.
        self.parent = None;
        removed
    }
}

/// Returns the components of a path, last first, for use as a stack.
fn reversed_components(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    path.rsplit(|byte| *byte == b'/').map(<[u8]>::to_owned)
}

/// Refuses to replace a directory with a non-directory, or the reverse.
pub(super) fn check_kind(
    parent: &OwnedFd,
    name: &[u8],
    is_directory: bool,
    display_path: &str,
) -> Result<(), ImageError> {
    let Ok(status) = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) else {
        return Ok(());
    };

    let was_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
    let (old, new) = match (was_directory, is_directory) {
        (true, false) => ("directory", "non-directory"),
        (false, true) => ("non-directory", "directory"),
        (true, true) | (false, false) => return Ok(()),
    };
    Err(ImageError::Invalid(format!(
        "cannot overwrite {old} \"/{display_path}\" with a {new}"
    )))
}

/// Removes an entry of a directory recursively.
pub(super) fn remove(parent: &OwnedFd, name: &[u8]) -> rustix::io::Result<()> {
    let parent = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string());
    let removed = remove_tree(&parent.join(OsStr::from_bytes(name)));
    removed.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

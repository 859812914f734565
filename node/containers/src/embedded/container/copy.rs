//! Copies files out of a container and into it, as `docker cp` expects. Source: Docker Engine API v1.50,
//! `ContainerArchive`.
//!
//! The container may change its files during a copy. The kernel resolves every path within the container's root, and
//! all further calls name one entry of an open directory. So no other file on the node is read or written.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Gid, OFlags, StatVfsMountFlags, Uid, fstat, fstatvfs, readlinkat};
use rustix::io::Errno;
use shoal_images::ImageError;
use shoal_images::archive::{Destination, decompress, pack_directory, pack_entry, unpack_copy};
use shoal_protocol::WallTime;

use crate::driver::DriverError;
use crate::driver::container_ops::{CopyOptions, PathStatus};
use crate::embedded::bundle::Bundle;
use crate::embedded::error::failed;
use crate::embedded::prepare::resolve::clean_path;
use crate::embedded::supervisor::rootfs::access::Root;

/// Upper bound on the symbolic links in one path lookup. Source: Linux.
const LINKS_MAX: usize = 40;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY);
const NO_FOLLOW: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW);

/// A path from a user's request.
#[derive(Debug, PartialEq, Eq)]
struct UserPath {
    /// Absolute, without `.` and `..`.
    path: PathBuf,
    /// Its last component. `.` stands for the content of a directory.
    name: String,
    /// True if it must be a directory, or a link to one, which is followed.
    is_directory: bool,
}

impl UserPath {
    fn new(text: &str) -> Self {
        let path = clean_path(text);
        let name = match path.file_name() {
            _ if text == "." || text.trim_end_matches('/').ends_with("/.") => ".".into(),
            Some(name) => name.to_string_lossy(),
            None => "/".into(),
        };
        Self {
            is_directory: text.ends_with('/') || name == ".",
            name: name.into_owned(),
            path,
        }
    }

    fn flags(&self) -> OFlags {
        if self.is_directory {
            DIRECTORY
        } else {
            NO_FOLLOW
        }
    }
}

/// Returns the status of a path, or `None` if it does not exist.
pub(crate) fn status(root: &Root, path: &str) -> Result<Option<PathStatus>, DriverError> {
    let user_path = UserPath::new(path);
    let found = root.resolve(&user_path.path, user_path.flags());
    let status = match found.and_then(fstat) {
        Ok(status) => status,
        Err(Errno::NOENT) => return Ok(None),
        Err(error) => return Err(path_error(path, error)),
    };

    let target = if FileType::from_raw_mode(status.st_mode) == FileType::Symlink {
        resolve_symlinks(root, &user_path.path).map_err(|error| path_error(path, error))?
    } else {
        PathBuf::new()
    };
    let seconds = u64::try_from(status.st_mtime).unwrap_or(0);
    let nanos = seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(status.st_mtime_nsec);

    Ok(Some(PathStatus {
        name: user_path.name,
        bytes: status.st_size.cast_unsigned(),
        mode: status.st_mode,
        modified: WallTime(nanos),
        link_target: target.to_string_lossy().into_owned(),
    }))
}

/// Writes a path and everything below it as an archive.
pub(crate) fn write(root: &Root, path: &str, out: impl Write) -> io::Result<()> {
    let user_path = UserPath::new(path);
    let found = root.resolve(&user_path.path, user_path.flags())?;

    if let Some(parent) = user_path.path.parent()
        && !fstat(&found).is_ok_and(|status| is_directory(status.st_mode))
    {
        let parent = root.resolve(parent, DIRECTORY)?;
        return pack_entry(parent, user_path.name.as_bytes(), out);
    }

    let prefix = format!("{}/", user_path.name.trim_end_matches('/'));
    pack_directory(found, prefix.into_bytes(), out)
}

/// Unpacks an archive into a directory. After an error, the directory may contain some of the files.
pub(crate) fn read(
    root: &Root,
    bundle: &Bundle,
    path: &str,
    archive: impl Read,
    options: CopyOptions,
) -> Result<(), DriverError> {
    let target = clean_path(path);
    let directory = match root.resolve(&target, DIRECTORY) {
        Err(Errno::NOTDIR) => {
            return Err(DriverError::Invalid(
                "extraction point is not a directory".to_owned(),
            ));
        }
        opened => opened.map_err(|error| path_error(path, error))?,
    };
    if fstatvfs(&directory).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        return Err(DriverError::Invalid(format!(
            "{path} is marked read-only in the container"
        )));
    }

    let owner = if options.copy_uid_gid && !bundle.user.is_empty() {
        let user = root
            .user(&bundle.user, &[])
            .map_err(|error| DriverError::Invalid(error.to_string()))?;
        Some((Uid::from_raw(user.uid), Gid::from_raw(user.gid)))
    } else {
        None
    };
    let destination = Destination {
        directory: target.into_os_string().into_vec(),
        owner,
        no_overwrite_dir_non_dir: options.no_overwrite_dir_non_dir,
    };

    let root = root
        .resolve("/", DIRECTORY)
        .map_err(failed("failed to open the root file system"))?;
    decompress(archive)
        .map_err(ImageError::archive)
        .and_then(|(_, archive)| unpack_copy(archive, root, destination))
        .map_err(|error| DriverError::from_image(error, "").or_full(Path::new(path)))
}

/// Resolves all symbolic links in a path. The final target need not exist.
fn resolve_symlinks(root: &Root, path: &Path) -> rustix::io::Result<PathBuf> {
    let mut pending: Vec<OsString> = path.iter().rev().map(OsString::from).collect();
    let mut real = PathBuf::new();
    let mut links = 0;

    while let Some(name) = pending.pop() {
        match name.to_str() {
            Some(".") => continue,
            Some("..") => drop(real.pop()),
            _ => real.push(name), // the name `/` replaces all before it
        }

        let link = root.resolve(&real, NO_FOLLOW);
        let Ok(target) = link.and_then(|link| readlinkat(link, "", Vec::new())) else {
            continue;
        };
        links += 1;
        if links > LINKS_MAX {
            return Err(Errno::LOOP);
        }

        let target = PathBuf::from(OsString::from_vec(target.into_bytes()));
        real.pop();
        pending.extend(target.iter().rev().map(OsString::from));
    }
    Ok(real)
}

fn is_directory(mode: u32) -> bool {
    FileType::from_raw_mode(mode) == FileType::Directory
}

fn path_error(path: &str, error: Errno) -> DriverError {
    match error {
        Errno::NOENT
        | Errno::NOTDIR
        | Errno::LOOP
        | Errno::NAMETOOLONG
        | Errno::INVAL
        | Errno::XDEV => DriverError::Invalid(format!("{path}: {error}")),
        error => failed(&format!("failed to open {path}"))(error),
    }
}

#[cfg(test)]
mod tests;

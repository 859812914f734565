//! A directory that containers may modify concurrently. Each operation accepts a single path component and follows no
//! symbolic links, so nothing outside the directory is read or written.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, RenameFlags, Stat, Uid, chownat, fchmod,
    fchown, fstat, mkdirat, openat, readlinkat, renameat, renameat_with, statat, symlinkat, syncfs,
    unlinkat,
};
use rustix::io::Errno;

/// The temporary name of a file while it is being written.
const PARTIAL: &str = ".shoal-partial";
/// Appended to the name of an entry that is set aside, followed by a number.
const SET_ASIDE_SUFFIX: &str = ".shoal-old";
/// Maximum number of versions that are set aside for one name. Exceeding it is an error.
const SET_ASIDE_MAX: usize = 10_000;

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// The owner and the permission bits of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mode: u32,
}

impl From<&Stat> for Access {
    fn from(status: &Stat) -> Self {
        Self {
            uid: status.st_uid,
            gid: status.st_gid,
            mode: status.st_mode & 0o777,
        }
    }
}

pub(super) struct Directory(OwnedFd);

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(openat(CWD, path, DIRECTORY, Mode::empty())?))
    }

    pub(super) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    pub(super) fn is_empty(&self) -> io::Result<bool> {
        // The first two entries are `.` and `..`.
        Ok(Dir::read_from(&self.0)?.nth(2).is_none())
    }

    /// Returns the number of entries, counting no further than `limit`.
    pub(super) fn count(&self, limit: usize) -> io::Result<usize> {
        Ok(Dir::read_from(&self.0)?.skip(2).take(limit).count())
    }

    pub(super) fn access(&self) -> io::Result<Access> {
        Ok(Access::from(&fstat(&self.0)?))
    }

    pub(super) fn set_access(&self, access: Access) -> io::Result<()> {
        set_access(&self.0, access)
    }

    /// Returns the status of an entry; `None` if there is none.
    pub(super) fn status(&self, name: &str) -> io::Result<Option<Stat>> {
        match statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            status => Ok(Some(status?)),
        }
    }

    /// Opens a subdirectory; `None` if the name does not exist or is not a directory.
    pub(super) fn directory(&self, name: &str) -> io::Result<Option<Self>> {
        match openat(&self.0, name, DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            handle => Ok(Some(Self(handle?))),
        }
    }

    /// Opens a regular file for reading; `None` if the name does not exist or is not a regular file.
    pub(super) fn file(&self, name: &str) -> io::Result<Option<File>> {
        // Opening a device or a pipe has side effects, so the type is checked on an `O_PATH` handle first.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = match openat(&self.0, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            handle => handle?,
        };
        if FileType::from_raw_mode(fstat(&handle)?.st_mode) != FileType::RegularFile {
            return Ok(None);
        }

        File::open(format!("/proc/self/fd/{}", handle.as_raw_fd())).map(Some)
    }

    pub(super) fn link_target(&self, name: &str) -> io::Result<Vec<u8>> {
        Ok(readlinkat(&self.0, name, Vec::new())?.into_bytes())
    }

    pub(super) fn create_directory(&self, name: &str, access: Access) -> io::Result<Self> {
        mkdirat(&self.0, name, Mode::RWXU)?;
        let created = Self(openat(&self.0, name, DIRECTORY, Mode::empty())?);
        created.set_access(access)?;
        Ok(created)
    }

    /// Atomically creates or replaces a file.
    pub(super) fn write_file(
        &self,
        name: &str,
        mut content: impl Read,
        access: Access,
    ) -> io::Result<()> {
        self.remove_file(PARTIAL)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let handle = openat(&self.0, PARTIAL, flags, Mode::RUSR)?;
        set_access(&handle, access)?;
        io::copy(&mut content, &mut File::from(handle))?;
        Ok(renameat(&self.0, PARTIAL, &self.0, name)?)
    }

    /// Creates or replaces a symbolic link.
    pub(super) fn write_link(&self, name: &str, target: &[u8], access: Access) -> io::Result<()> {
        self.remove_file(PARTIAL)?;
        symlinkat(target, &self.0, PARTIAL)?;
        let (uid, gid) = owner(access);
        chownat(&self.0, PARTIAL, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(renameat(&self.0, PARTIAL, &self.0, name)?)
    }

    pub(super) fn remove_file(&self, name: &str) -> io::Result<()> {
        match unlinkat(&self.0, name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Removes a subdirectory if it is empty.
    pub(super) fn remove_if_empty(&self, name: &str) -> io::Result<()> {
        match unlinkat(&self.0, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOENT | Errno::NOTEMPTY | Errno::NOTDIR) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Renames an entry to an unused name, such as `NAME.shoal-old.1`.
    pub(super) fn set_aside(&self, name: &str) -> io::Result<()> {
        for number in 1..=SET_ASIDE_MAX {
            let other = format!("{name}{SET_ASIDE_SUFFIX}.{number}");
            match renameat_with(&self.0, name, &self.0, other, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                Err(Errno::NOENT) => return Ok(()),
                renamed => return Ok(renamed?),
            }
        }

        Err(io::Error::other(format!(
            "there are already {SET_ASIDE_MAX} files named {name}{SET_ASIDE_SUFFIX}.*; remove some of them"
        )))
    }

    /// Undoes the last [`Self::set_aside`] of a name, unless there was none or the name is in use.
    pub(super) fn put_back(&self, name: &str) -> io::Result<()> {
        let mut newest = None;
        for number in 1..=SET_ASIDE_MAX {
            let other = format!("{name}{SET_ASIDE_SUFFIX}.{number}");
            match self.status(&other) {
                Ok(Some(_)) => newest = Some(other),
                // A name that is too long for the suffix was never set aside.
                Ok(None) | Err(_) => break,
            }
        }

        let Some(newest) = newest else {
            return Ok(());
        };
        match renameat_with(&self.0, newest, &self.0, name, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST | Errno::NOENT) => Ok(()),
            renamed => Ok(renamed?),
        }
    }

    /// Flushes all changes in the directory's file system to disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        Ok(syncfs(&self.0)?)
    }
}

fn set_access(handle: &OwnedFd, access: Access) -> io::Result<()> {
    let (uid, gid) = owner(access);
    fchown(handle, uid, gid)?;
    Ok(fchmod(handle, Mode::from_raw_mode(access.mode))?)
}

/// Returns the arguments of chown(2), for which the highest ID means no change.
fn owner(access: Access) -> (Option<Uid>, Option<Gid>) {
    (
        (access.uid != u32::MAX).then(|| Uid::from_raw(access.uid)),
        (access.gid != u32::MAX).then(|| Gid::from_raw(access.gid)),
    )
}

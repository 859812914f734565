//! Finds what has changed in a volume since a [`Snapshot`] of the receiver's files, and writes that as an archive.
//!
//! Containers may write concurrently. What they change during one pass is sent by the next, so only a pass without
//! writers yields a consistent copy. Source: C. Clark et al., "Live Migration of Virtual Machines", NSDI 2005, section
//! 3.2.
//!
//! | module | subject |
//! | --- | --- |
//! | `snapshot` | what the receiver has |
//! | `scope` | the paths that a pass examines |
//! | `change_log`, `fanotify`, `open_files` | the files that may have changed |
//! | `packer` | a pass: directories, hard links, and the blocks of files |
//! | `shadow`, `extents` | the blocks that cannot have changed, where the file system has reflinks |
//! | `sample` | verifies the receiver's files against a snapshot |
//! | `estimate` | the length of a pause, before there is a snapshot |

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FileType, Mode, OFlags, Stat, fstat, openat};
use shoal_images::archive::{is_gone, unpack_volume};

pub(crate) use self::change_log::{ChangeLog, ChangeLogs, Position};
pub(crate) use self::estimate::estimate_pause;
pub(crate) use self::open_files::{HostMappings, open_inodes};
pub(crate) use self::packer::{Packer, Purpose};
pub(crate) use self::sample::{Cursor, Sample};
pub(crate) use self::scope::Scope;
pub(crate) use self::shadow::Shadows;
pub(crate) use self::snapshot::Snapshot;
use crate::error::{Context, VolumeError};

mod change_log;
mod estimate;
mod extents;
mod fanotify;
mod open_files;
mod packer;
mod sample;
mod scope;
mod shadow;
mod snapshot;
#[cfg(test)]
mod tests;

/// Size in bytes of the blocks by which files are compared: one or two pages of a database.
const BLOCK_BYTES: usize = 16 * 1024;

/// Number of blocks that are read at once. They fit into a core's cache.
const READ_BLOCKS: usize = 8;

/// Time during which a changed file may change again without getting a later ctime: some file systems count whole
/// seconds, and an asynchronous write completes after it has set the time.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Walks a volume, writes its changes since `base`, and returns the new snapshot.
pub(crate) fn pack_changes(
    volume: &Path,
    base: &Snapshot,
    out: impl Write,
) -> io::Result<Snapshot> {
    let mut packer = Packer::new(volume, base.clone(), Purpose::Move, None, out)?;
    packer.capture(Scope::everything())?;
    Ok(packer.finish()?.snapshot)
}

/// Returns the snapshot of a receiver's own files.
pub(crate) fn scan(volume: &Path) -> io::Result<Snapshot> {
    pack_changes(volume, &Snapshot::default(), io::sink())
}

/// Applies an archive to a volume. With `durably`, every change is on disk when this returns.
pub(crate) fn unpack(archive: impl Read, volume: &Path, durably: bool) -> io::Result<()> {
    unpack_volume(archive, volume, durably).map_err(|source| {
        let path = volume.to_owned();
        VolumeError::Unpack { path, source }.into()
    })
}

/// Creates an anonymous file, which is deleted once it is closed.
pub(crate) fn scratch_file(directory: &Path) -> io::Result<File> {
    tempfile::tempfile_in(directory).context("create a file in", directory)
}

/// Returns the number of threads that read a large file while its writers are frozen.
fn reader_threads() -> usize {
    const THREADS_MAX: usize = 8;
    std::thread::available_parallelism().map_or(1, |cores| cores.get().min(THREADS_MAX))
}

fn open_root(volume: &Path) -> io::Result<OwnedFd> {
    File::open(volume)
        .map(OwnedFd::from)
        .context("open", volume)
}

/// Opens a regular file; `None` if the name does not refer to one.
fn open_file(directory: &OwnedFd, name: &[u8]) -> io::Result<Option<(File, Stat)>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Some(file) = unless_gone(openat(directory, name, flags, Mode::empty()))? else {
        return Ok(None);
    };

    let status = fstat(&file)?;
    if file_type(&status) != FileType::RegularFile {
        return Ok(None);
    }
    Ok(Some((file.into(), status)))
}

/// Turns the error for a name that was removed or replaced into `None`.
fn unless_gone<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    #[cfg(test)]
    tests::interleaving::yield_to_writer();

    match result.map_err(Into::into) {
        Err(error) if is_gone(&error) => Ok(None),
        other => other.map(Some),
    }
}

fn file_type(status: &Stat) -> FileType {
    FileType::from_raw_mode(status.st_mode)
}

/// Returns the ctime of a file, as the time since the Unix epoch.
fn change_time(status: &Stat) -> Duration {
    Duration::new(
        u64::try_from(status.st_ctime).unwrap_or(0),
        u32::try_from(status.st_ctime_nsec).unwrap_or(0),
    )
}

/// Returns the offset of a block in its file.
fn offset_of(block: usize) -> u64 {
    (block as u64).saturating_mul(BLOCK_BYTES as u64)
}

/// Returns the number of blocks that begin before an offset.
fn blocks_until(offset: u64) -> usize {
    offset.div_ceil(BLOCK_BYTES as u64) as usize
}

/// Returns the block that holds an offset.
fn block_at(offset: u64) -> usize {
    (offset / BLOCK_BYTES as u64) as usize
}

/// Returns the path of a directory entry. Paths are relative to the volume's root, whose own path is empty.
fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    match directory {
        [] => name.to_owned(),
        _ => [directory, name].join(&b'/'),
    }
}

/// Returns the directory and the name of a path.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

fn absolute(volume: &Path, path: &[u8]) -> PathBuf {
    volume.join(OsStr::from_bytes(path))
}

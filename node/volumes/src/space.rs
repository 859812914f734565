//! Keeps copies from filling a disk that tasks also use.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::StatVfs;
use shoal_containers::disk_space;
use shoal_protocol::text::units::human_size;

use crate::error::{Context, VolumeError};

/// Bounds in bytes on the reserve, which is a twentieth of the file system.
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 2 << 30;

/// Number of inodes that stay free. It exceeds the number of entries that can be created between two checks.
const RESERVE_INODES: u64 = 4096;

/// Bytes between two checks of a stream.
const CHECK_BYTES: usize = 1 << 20;

fn free_and_reserve(space: &StatVfs) -> (u64, u64) {
    let size = space.f_blocks.saturating_mul(space.f_frsize);
    (
        space.f_bavail.saturating_mul(space.f_frsize),
        (size / 20).clamp(RESERVE_MIN, RESERVE_MAX),
    )
}

/// Returns true if less than twice the reserve is free below `path`, so that replication and tasks may soon run out of
/// disk space.
pub(crate) fn is_short(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|space| {
        let (free, reserve) = free_and_reserve(&space);
        free < 2 * reserve
    })
}

/// Has old images removed if writing `bytes` below `path` would cut into the reserve. Blocks meanwhile.
fn make_room(path: &Path, bytes: u64) -> io::Result<()> {
    let space = rustix::fs::statvfs(path).context("find the free space of", path)?;
    let (_, reserve) = free_and_reserve(&space);
    disk_space::make_room(path, reserve.saturating_add(bytes));
    Ok(())
}

/// Fails if writing `bytes` below `path` would cut into the reserve, even without old images.
pub(crate) fn check(path: &Path, bytes: u64) -> io::Result<()> {
    make_room(path, bytes)?;

    let space = rustix::fs::statvfs(path).context("find the free space of", path)?;
    let (free, reserve) = free_and_reserve(&space);
    let reason = if free < reserve.saturating_add(bytes) {
        let [free, bytes, reserve] = [free, bytes, reserve].map(human_size);
        format!("{free} are free, {bytes} are needed, and {reserve} are reserved for tasks")
    } else if space.f_files > 0 && space.f_favail < RESERVE_INODES {
        "too few inodes are free".to_owned()
    } else {
        return Ok(());
    };

    let volumes = path.ancestors().nth(2).unwrap_or(path).display();
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        format!("not enough disk space in {volumes}: {reason}; free up space there"),
    ))
}

/// Returns true if an operation failed for lack of disk space on this node.
pub(crate) fn is_the_cause(error: &VolumeError) -> bool {
    match error {
        VolumeError::Io { source, .. } | VolumeError::Stream(source) => {
            source.kind() == io::ErrorKind::StorageFull
        }
        VolumeError::Unpack { path, .. } => is_short(path),
        VolumeError::Unknown
        | VolumeError::InUse(_)
        | VolumeError::Unreachable(_)
        | VolumeError::Refused(_)
        | VolumeError::PauseExceeded(_)
        | VolumeError::Driver(_) => false,
    }
}

/// The free space of a disk at a time when it was too small for a copy.
pub(crate) struct Shortage {
    /// The directory of all volumes, which outlives the copy.
    directory: PathBuf,
    free: u64,
}

impl Shortage {
    pub(crate) fn measure(data: &Path) -> Self {
        let directory = data.ancestors().nth(2).unwrap_or(data).to_owned();
        Self {
            free: free_bytes(&directory),
            directory,
        }
    }

    /// Returns true until enough space has been freed to make another attempt worthwhile.
    pub(crate) fn lasts(&self) -> bool {
        free_bytes(&self.directory) < self.free.saturating_add(RESERVE_MIN)
    }
}

fn free_bytes(path: &Path) -> u64 {
    rustix::fs::statvfs(path).map_or(0, |space| free_and_reserve(&space).0)
}

/// A stream whose bytes end up on the disk of a volume. It fails once they would cut into the reserve.
pub(crate) struct Guarded<'a, T> {
    stream: T,
    volume: &'a Path,
    unchecked: usize,
    check: fn(&Path, u64) -> io::Result<()>,
}

impl<'a, T> Guarded<'a, T> {
    pub(crate) fn new(stream: T, volume: &'a Path) -> Self {
        Self {
            stream,
            volume,
            unchecked: 0,
            check,
        }
    }

    /// Returns a stream for the data of a service, which may use the reserve once no old image is left.
    pub(crate) fn with_reserve(stream: T, volume: &'a Path) -> Self {
        Self {
            check: make_room,
            ..Self::new(stream, volume)
        }
    }

    fn count(&mut self, bytes: usize) -> io::Result<usize> {
        self.unchecked += bytes;
        if self.unchecked >= CHECK_BYTES {
            (self.check)(self.volume, std::mem::take(&mut self.unchecked) as u64)?;
        }
        Ok(bytes)
    }
}

impl<T: Read> Read for Guarded<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).and_then(|bytes| self.count(bytes))
    }
}

impl<T: Write> Write for Guarded<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream
            .write(bytes)
            .context("store changes beside", self.volume)
            .and_then(|bytes| self.count(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

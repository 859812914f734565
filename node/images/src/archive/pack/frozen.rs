//! Packs the changes of a volume whose writers are frozen, within a deadline.
//!
//! Where the file system has reflinks, large files are only cloned meanwhile, and compared after the thaw. Source:
//! ioctl_ficlone(2).

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, Dir, FileType, ioctl_ficlone, statat};

use super::snapshot::Snapshot;
use super::writer::TarWriter;
use super::{ChangedFile, Packer, change_time, open, open_beneath};

/// Smaller files are read faster than they are flushed and cloned.
const CLONE_BYTES_MIN: i64 = 4 << 20;

/// Upper bound on the clones of one volume, each of which is an open file. Further files are read at once.
const CLONES_MAX: usize = 512;

/// The state of a packer while writers are frozen.
pub(super) struct Freeze<'a> {
    pub(super) deadline: Instant,
    /// The directory for clones; `None` without reflinks.
    scratch: Option<&'a Path>,
    clones: Vec<ChangedFile>,
}

impl Freeze<'_> {
    /// Clones a file for later. Returns it if it has to be read now.
    pub(super) fn defer(&mut self, changed: ChangedFile) -> Option<ChangedFile> {
        // The entries for a file's other names have to follow its own.
        let is_worthwhile =
            changed.status.st_size >= CLONE_BYTES_MIN && changed.status.st_nlink == 1;
        let scratch = self
            .scratch
            .filter(|_| is_worthwhile && self.clones.len() < CLONES_MAX);
        let Some(Ok(file)) = scratch.map(|scratch| clone(&changed.file, scratch)) else {
            return Some(changed);
        };
        self.clones.push(ChangedFile { file, ..changed });
        None
    }
}

/// An archive of changes that needs nothing more from its volume.
pub struct FrozenChanges<'a, W: Write>(Packer<'a, W>);

impl<'a, W: Write> FrozenChanges<'a, W> {
    /// Captures the changes since `base`. Fails with [`io::ErrorKind::TimedOut`] after `deadline`. `scratch` is a
    /// directory beside the volume if [`has_reflinks`] is true for it.
    pub fn capture(
        volume: &Path,
        base: &'a Snapshot,
        deadline: Instant,
        scratch: Option<&'a Path>,
        out: W,
    ) -> io::Result<Self> {
        let mut packer = Packer::new(open(volume)?, Some(base), TarWriter::new(out, Vec::new()));
        packer.freeze = Some(Freeze {
            deadline,
            scratch,
            clones: Vec::new(),
        });
        packer.walk()?;
        Ok(Self(packer))
    }

    /// Completes the archive, and returns the new snapshot.
    pub fn finish(self) -> io::Result<Snapshot> {
        let mut packer = self.0;
        for changed in packer
            .freeze
            .take()
            .into_iter()
            .flat_map(|freeze| freeze.clones)
        {
            packer.patch(changed)?;
        }
        packer.out.finish()?;
        Ok(packer.snapshot)
    }
}

/// Creates a file without a name, which is gone once it is closed. Only one caller at a time may use a directory.
pub fn scratch_file(directory: &Path) -> io::Result<File> {
    let path = directory.join("scratch");
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&path)?;
    std::fs::remove_file(path).map(|()| file)
}

/// Returns true if files in a directory can be cloned.
pub fn has_reflinks(directory: &Path) -> bool {
    scratch_file(directory)
        .and_then(|file| clone(&file, directory))
        .is_ok()
}

fn clone(file: &File, scratch: &Path) -> io::Result<File> {
    let clone = scratch_file(scratch)?;
    ioctl_ficlone(&clone, file)?;
    Ok(clone)
}

/// Returns the path of a file or directory of a volume that has changed since a time, if there is one. Fails with
/// [`io::ErrorKind::TimedOut`] after `deadline`.
pub fn find_changed(
    volume: &Path,
    since: SystemTime,
    deadline: Instant,
) -> io::Result<Option<String>> {
    let root = open(volume)?;
    let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
    // A time in the future is from before the clock was set back.
    let is_recent =
        |time: Duration| time > since && UNIX_EPOCH.elapsed().is_ok_and(|now| time <= now);
    let mut remaining = vec![b".".to_vec()];
    while let Some(path) = remaining.pop() {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let directory = open_beneath(&root, &path)?;
        for entry in Dir::read_from(&directory)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name == b".." {
                continue;
            }
            let status = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let inner = || [&path, name].join(&b'/');
            if is_recent(change_time(&status)) {
                return Ok(Some(String::from_utf8_lossy(&inner()).into_owned()));
            }
            if name != b"." && FileType::from_raw_mode(status.st_mode) == FileType::Directory {
                remaining.push(inner());
            }
        }
    }
    Ok(None)
}

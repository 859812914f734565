//! Packs directories into tar archives: a full archive for users, an image layer, or the changes since an earlier
//! archive, which [`crate::archive::unpack`] applies.
//!
//! Containers may write at the same time. Every path is opened strictly below the volume and through no symbolic link,
//! so no other file of the node is ever read. A file that changes while it is read has a later change time, and is sent
//! again with the next archive. Sources: POSIX, `pax`; GNU tar, "Dumpdir"; for copying data in use, C. Clark et al.,
//! "Live Migration of Virtual Machines", NSDI 2005, section 3.2.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, Stat, fgetxattr,
    flistxattr, fstat, fstatfs, major, minor, openat, openat2, readlinkat, statat,
};
use rustix::io::Errno;
use tar::{EntryType, Header};

use self::frozen::Freeze;
pub use self::frozen::{FrozenChanges, find_changed, has_reflinks, scratch_file};
pub use self::snapshot::Snapshot;
use self::writer::TarWriter;

mod frozen;
mod patch;
mod snapshot;
mod writer;

/// Type of an entry for a directory whose content is the names in it, separated by zero bytes. The receiver removes all
/// others.
pub const LISTING: u8 = b'D';

/// Type of an entry that changes a file. Its content is the file's length in 8 bytes, a byte that is 1 if the file is
/// new, and blocks as [`read_patch_block`] reads them. Numbers are little-endian.
pub const PATCH: u8 = b'P';

/// Size in bytes of the blocks by which files are compared: one or two pages of a database.
const BLOCK_BYTES: usize = 16 * 1024;

/// Upper bound on a block that is received. Versions before 0.3 send blocks of this size.
const BLOCK_BYTES_MAX: usize = 128 * 1024;

/// Upper bound on one [`PATCH`] in bytes, not counting its last block.
const PATCH_BYTES: usize = 4 << 20;

/// Upper bound on the bytes of a file that are read before something is sent. A receiver gives up if nothing arrives
/// for long, and a large file may have few changes.
const KEEPALIVE_BYTES: u64 = 64 << 20;

/// Time during which a changed file may change again without a later change time: some file systems count whole
/// seconds, and an asynchronous write ends after it has set the time.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Upper bound on the lengths of the files of a volume with a standby. Their hashes take a thousandth of that in
/// memory, and a container can create a sparse file of any length.
const STANDBY_BYTES_MAX: u64 = 2 << 40;

/// A file in which a container differs from its image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Relative to the root, without a leading `/`.
    pub path: Vec<u8>,
    pub kind: ChangeKind,
}

/// The kind of a change, numbered as in Docker's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Modified = 0,
    Added = 1,
    Deleted = 2,
}

/// An open file that may differ from the receiver's.
struct ChangedFile {
    file: File,
    path: Vec<u8>,
    status: Stat,
    extensions: Vec<(String, Vec<u8>)>,
    /// True if any later change will show in its change time.
    is_settled: bool,
}

/// Writes all files of a volume as an archive that any tar program can read.
pub fn pack(volume: &Path, out: impl Write) -> io::Result<()> {
    pack_directory(open(volume)?, Vec::new(), out)
}

/// Writes all files of a directory, each with `prefix` before its name.
pub fn pack_directory(directory: OwnedFd, prefix: Vec<u8>, out: impl Write) -> io::Result<()> {
    Packer::new(directory, None, TarWriter::new(out, prefix))
        .run()
        .map(drop)
}

/// Writes one entry of a directory, unless it is a directory itself.
pub fn pack_entry(directory: OwnedFd, name: &[u8], out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(
        directory.try_clone()?,
        None,
        TarWriter::new(out, Vec::new()),
    );
    packer.entry(&directory, name, name.to_owned(), &mut Vec::new())?;
    packer.out.finish()
}

/// Writes the changes since `snapshot`, and returns the new snapshot.
pub fn pack_changes(volume: &Path, snapshot: &Snapshot, out: impl Write) -> io::Result<Snapshot> {
    Packer::new(
        open(volume)?,
        Some(snapshot),
        TarWriter::new(out, Vec::new()),
    )
    .run()
}

/// Like [`pack_changes`], for a volume of any size. That suits a move, which only an operator starts.
pub fn pack_changes_unbounded(
    volume: &Path,
    snapshot: &Snapshot,
    out: impl Write,
) -> io::Result<Snapshot> {
    Packer {
        bytes_max: u64::MAX,
        ..Packer::new(
            open(volume)?,
            Some(snapshot),
            TarWriter::new(out, Vec::new()),
        )
    }
    .run()
}

/// Writes changed files of a container as a layer. Source: OCI image specification 1.1, "Whiteouts".
pub fn pack_layer(root: OwnedFd, changes: &[Change], out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(root, None, TarWriter::new(out, Vec::new()));
    for change in changes {
        match packer.change(change) {
            Err(error) if is_gone(&error) => {}
            other => other?,
        }
    }
    packer.out.finish()
}

/// Opens a directory below another one, through no symbolic link. An empty path means that one itself.
pub fn open_beneath(root: &OwnedFd, path: &[u8]) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(
        root,
        if path.is_empty() { b"." } else { path },
        flags,
        Mode::empty(),
        resolve,
    )?)
}

fn open(volume: &Path) -> io::Result<OwnedFd> {
    Ok(openat(
        CWD,
        volume,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}

/// Reads a block of a [`PATCH`]: its offset in the file and its bytes. Returns `None` at the end.
pub fn read_patch_block(from: &mut impl Read) -> io::Result<Option<(u64, Vec<u8>)>> {
    let mut head = [0; 12];
    if from.read(&mut head[..1])? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut head[1..])?;
    let (offset, length) = head.split_at(8);
    let offset = offset
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte));
    let length = length
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | usize::from(*byte));
    if length > BLOCK_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a block of a file patch is too long",
        ));
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(Some((offset, bytes)))
}

struct Packer<'a, W: Write> {
    root: OwnedFd,
    out: TarWriter<W>,
    /// The files that the receiver has; `None` for archives for users.
    base: Option<&'a Snapshot>,
    snapshot: Snapshot,
    /// The first name of each file that has several, by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
    /// Set while the volume's writers are frozen.
    freeze: Option<Freeze<'a>>,
    /// The sum of the lengths of the files in `snapshot`.
    bytes: u64,
    bytes_max: u64,
}

impl<'a, W: Write> Packer<'a, W> {
    fn new(root: OwnedFd, base: Option<&'a Snapshot>, out: TarWriter<W>) -> Self {
        let snapshot = base.map_or_else(Snapshot::default, Snapshot::successor);
        Self {
            root,
            out,
            base,
            snapshot,
            links: HashMap::new(),
            freeze: None,
            bytes: 0,
            bytes_max: STANDBY_BYTES_MAX,
        }
    }

    fn run(mut self) -> io::Result<Snapshot> {
        self.walk()?;
        self.out.finish()?;
        Ok(self.snapshot)
    }

    fn walk(&mut self) -> io::Result<()> {
        let mut remaining = vec![Vec::new()];
        while let Some(path) = remaining.pop() {
            match self.directory(&path, &mut remaining) {
                // The directory was removed or replaced since it was listed. The volume itself has to exist.
                Err(error) if !path.is_empty() && is_gone(&error) => {}
                other => other?,
            }
        }
        Ok(())
    }

    fn directory(&mut self, path: &[u8], remaining: &mut Vec<Vec<u8>>) -> io::Result<()> {
        self.check_deadline()?;
        let directory = open_beneath(&self.root, path)?;
        let mut names = Vec::new();
        // Entries of procfs and sysfs are not real files, and reading some has side effects.
        let is_pseudo_fs = matches!(
            fstatfs(&directory)?.f_type,
            PROC_SUPER_MAGIC | libc::SYSFS_MAGIC
        );
        for entry in Dir::read_from(&directory)?.take_while(|_| !is_pseudo_fs) {
            let name = entry?.file_name().to_bytes().to_vec();
            if !matches!(&*name, b"." | b"..") {
                names.push(name);
            }
        }
        names.sort();
        let status = fstat(&directory)?;
        let listing = names.join(&0);
        let (kind, content) = match self.base {
            Some(_) => (EntryType::new(LISTING), &*listing),
            None => (EntryType::Directory, &[][..]),
        };
        self.attributes(&status, Some(&directory))?;
        self.out
            .directory(header(&status, kind, content.len() as u64), path, content)?;
        for name in names {
            let inner = if path.is_empty() {
                name.clone()
            } else {
                [path, &name].join(&b'/')
            };
            match self.entry(&directory, &name, inner, remaining) {
                Err(error) if is_gone(&error) => {}
                other => other?,
            }
        }
        Ok(())
    }

    fn change(&mut self, Change { path, kind }: &Change) -> io::Result<()> {
        let (parent, name) = path.split_at(
            path.iter()
                .rposition(|byte| *byte == b'/')
                .map_or(0, |slash| slash + 1),
        );
        let directory = open_beneath(&self.root, parent)?;
        if *kind == ChangeKind::Deleted {
            let whiteout = header(&fstat(&directory)?, EntryType::Regular, 0);
            return self
                .out
                .file(whiteout, &[parent, b".wh.", name].concat(), io::empty());
        }
        let mut directories = Vec::new();
        self.entry(&directory, name, path.clone(), &mut directories)?;
        // Changes inside a directory have their own entries.
        for path in directories {
            let directory = open_beneath(&self.root, &path)?;
            let status = fstat(&directory)?;
            self.attributes(&status, Some(&directory))?;
            self.out
                .directory(header(&status, EntryType::Directory, 0), &path, &[])?;
        }
        Ok(())
    }

    fn entry(
        &mut self,
        directory: &OwnedFd,
        name: &[u8],
        path: Vec<u8>,
        remaining: &mut Vec<Vec<u8>>,
    ) -> io::Result<()> {
        let status = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = match FileType::from_raw_mode(status.st_mode) {
            FileType::Directory => {
                remaining.push(path);
                return Ok(());
            }
            FileType::RegularFile
                if status.st_nlink == 1 && self.keep_unchanged(&status, &path) =>
            {
                return Ok(());
            }
            FileType::RegularFile => return self.file(directory, name, path),
            FileType::Symlink => {
                let target = readlinkat(directory, name, Vec::new())?;
                return self.out.link(
                    header(&status, EntryType::Symlink, 0),
                    &path,
                    target.to_bytes(),
                );
            }
            FileType::Fifo => EntryType::Fifo,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            // The programs that listen on sockets create them again.
            FileType::Socket | FileType::Unknown => return Ok(()),
        };
        let mut header = header(&status, kind, 0);
        header.set_device_major(major(status.st_rdev))?;
        header.set_device_minor(minor(status.st_rdev))?;
        self.out.file(header, &path, io::empty())
    }

    fn file(&mut self, directory: &OwnedFd, name: &[u8], path: Vec<u8>) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = openat(directory, name, flags, Mode::empty())?;
        let status = fstat(&file)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile {
            return Ok(()); // replaced since it was listed
        }
        if status.st_nlink > 1 {
            if let Some(first) = self.links.get(&(status.st_dev, status.st_ino)) {
                return self
                    .out
                    .link(header(&status, EntryType::Link, 0), &path, first);
            }
            self.links
                .insert((status.st_dev, status.st_ino), path.clone());
        }
        if self.base.is_none() {
            self.attributes(&status, Some(&file))?;
            let size = status.st_size.cast_unsigned();
            let content = FixedSizeReader {
                file: File::from(file),
                offset: 0,
                size,
            };
            return self
                .out
                .file(header(&status, EntryType::Regular, size), &path, content);
        }
        // A snapshot has only the first name of a file. So the receiver replaces the others, and never patches them.
        if self.keep_unchanged(&status, &path) {
            Ok(())
        } else {
            self.changed_file(status, file.into(), path)
        }
    }

    fn attributes(&mut self, status: &Stat, file: Option<&impl AsFd>) -> io::Result<()> {
        self.out.extensions(&extensions(status, file)?)
    }

    fn check_deadline(&self) -> io::Result<()> {
        let is_late = self
            .freeze
            .as_ref()
            .is_some_and(|freeze| freeze.deadline <= Instant::now());
        if is_late {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }
}

/// Returns PAX records: fractions of a second, and extended attributes, which include access control lists.
fn extensions(status: &Stat, file: Option<&impl AsFd>) -> io::Result<Vec<(String, Vec<u8>)>> {
    let time = format!("{}.{:09}", status.st_mtime, status.st_mtime_nsec);
    let mut extensions = vec![("mtime".to_owned(), time.into_bytes())];
    if let Some(file) = file {
        for name in xattr_names(file)? {
            let mut value = vec![0; XATTR_BYTES_MAX];
            match fgetxattr(file, name.as_str(), &mut value[..]) {
                Ok(length) => value.truncate(length),
                Err(Errno::NODATA) => continue, // removed since it was listed
                Err(error) => return Err(error.into()),
            }
            extensions.push((format!("SCHILY.xattr.{name}"), value));
        }
    }
    Ok(extensions)
}

/// Upper bound in bytes on one extended attribute, and on the names of all that a file has. Source: Linux,
/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const XATTR_BYTES_MAX: usize = 64 * 1024;

/// Lists a file's extended attributes, except the SELinux label, which each node sets by its own rules.
pub(super) fn xattr_names(file: impl AsFd) -> rustix::io::Result<Vec<String>> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = match flistxattr(file, &mut names[..]) {
        Ok(length) => length,
        Err(Errno::NOTSUP) => 0,
        Err(error) => return Err(error),
    };
    let names = names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    let names = names.map(|name| String::from_utf8_lossy(name).into_owned());
    Ok(names.filter(|name| name != "security.selinux").collect())
}

fn header(status: &Stat, kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(status.st_mode & 0o7777);
    header.set_uid(status.st_uid.into());
    header.set_gid(status.st_gid.into());
    header.set_mtime(u64::try_from(status.st_mtime).unwrap_or(0));
    header.set_size(size);
    header
}

/// Returns the change time of a file, since 1970.
fn change_time(status: &Stat) -> Duration {
    Duration::new(
        u64::try_from(status.st_ctime).unwrap_or(0),
        u32::try_from(status.st_ctime_nsec).unwrap_or(0),
    )
}

/// Returns true if an error means that a name no longer exists, or names something else now.
pub fn is_gone(error: &io::Error) -> bool {
    let gone = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::NXIO];
    error
        .raw_os_error()
        .is_some_and(|code| gone.iter().any(|gone| gone.raw_os_error() == code))
}

/// Reads exactly `size` bytes of a file. If the file shrinks meanwhile, zeros fill the rest.
struct FixedSizeReader {
    file: File,
    offset: u64,
    size: u64,
}

impl Read for FixedSizeReader {
    /// Fills the buffer unless the end is reached.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = read_padded(&self.file, self.offset..self.size, buffer)?.len();
        self.offset += count as u64;
        Ok(count)
    }
}

/// Reads as much of a part of a file as fits into `buffer`. If the file has shrunk, zeros fill the rest.
fn read_padded<'a>(file: &File, part: Range<u64>, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let wanted = buffer
        .len()
        .min(usize::try_from(part.end - part.start).unwrap_or(usize::MAX));
    let mut filled = 0;
    while filled < wanted {
        match file.read_at(&mut buffer[filled..wanted], part.start + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[filled..wanted].fill(0);
    Ok(&buffer[..wanted])
}

#[cfg(test)]
mod tests;

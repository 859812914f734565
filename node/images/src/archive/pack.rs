//! Packs directories into tar archives: a full archive for users, or an image layer. Also provides the building blocks
//! for incremental archives of a volume, which [`crate::archive::unpack_volume`] applies.
//!
//! Containers may write concurrently. Every path is opened strictly below the directory, without following symbolic
//! links, so no other file of the node is ever read. Sources: POSIX, `pax`; GNU tar, "Dumpdir".

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, Stat, fgetxattr,
    flistxattr, fstat, fstatfs, major, minor, openat, openat2, readlinkat, statat,
};
use rustix::io::Errno;
use tar::{EntryType, Header};

pub use self::writer::TarWriter;

mod writer;

/// Entry type of a directory whose content lists its names, separated by NUL bytes. The receiver removes all other
/// names.
pub const LISTING: u8 = b'D';

/// Entry type of a patch to a file. Its content is the file's length in 8 bytes, a byte that is 1 if the file is new,
/// and blocks in the format of [`read_patch_block`]. Numbers are little-endian.
pub const PATCH: u8 = b'P';

/// Upper bound on the size of a received block.
const BLOCK_BYTES_MAX: usize = 128 * 1024;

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

/// Writes all files of a volume as a standard tar archive.
pub fn pack(volume: &Path, out: impl Write) -> io::Result<()> {
    pack_directory(open(volume)?, Vec::new(), out)
}

/// Writes all files of a directory, each with `prefix` before its name.
pub fn pack_directory(directory: OwnedFd, prefix: Vec<u8>, out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(directory, TarWriter::new(out, prefix));
    packer.walk()?;
    packer.out.finish()
}

/// Writes one entry of a directory, unless it is a directory itself.
pub fn pack_entry(directory: OwnedFd, name: &[u8], out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(directory.try_clone()?, TarWriter::new(out, Vec::new()));
    packer.entry(&directory, name, name.to_owned(), &mut Vec::new())?;
    packer.out.finish()
}

/// Writes changed files of a container as a layer. Source: OCI image specification 1.1, "Whiteouts".
pub fn pack_layer(root: OwnedFd, changes: &[Change], out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(root, TarWriter::new(out, Vec::new()));
    for change in changes {
        match packer.change(change) {
            Err(error) if is_gone(&error) => {}
            other => other?,
        }
    }
    packer.out.finish()
}

/// Opens a directory below `root` without following symbolic links. An empty path opens `root` itself.
pub fn open_beneath(root: &OwnedFd, path: &[u8]) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let path = if path.is_empty() { b"." } else { path };
    Ok(openat2(root, path, flags, Mode::empty(), resolve)?)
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
    let mut offset = [0; 8];
    let mut length = [0; 4];
    if from.read(&mut offset[..1])? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut offset[1..])?;
    from.read_exact(&mut length)?;

    let length = u32::from_le_bytes(length) as usize;
    if length > BLOCK_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a block of a file patch is too long",
        ));
    }

    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(Some((u64::from_le_bytes(offset), bytes)))
}

struct Packer<W: Write> {
    root: OwnedFd,
    out: TarWriter<W>,
    /// The first path of each file that has several hard links, by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
}

impl<W: Write> Packer<W> {
    fn new(root: OwnedFd, out: TarWriter<W>) -> Self {
        Self {
            root,
            out,
            links: HashMap::new(),
        }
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
        let directory = open_beneath(&self.root, path)?;
        let names = list_names(&directory)?;
        self.directory_entry(&directory, path)?;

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

    /// Writes the entry of a directory itself, without its contents.
    fn directory_entry(&mut self, directory: &OwnedFd, path: &[u8]) -> io::Result<()> {
        let status = fstat(directory)?;
        self.attributes(&status, Some(directory))?;
        self.out
            .directory(header(&status, EntryType::Directory, 0), path, &[])
    }

    fn change(&mut self, Change { path, kind }: &Change) -> io::Result<()> {
        let last_slash = path.iter().rposition(|byte| *byte == b'/');
        let (parent, name) = path.split_at(last_slash.map_or(0, |slash| slash + 1));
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
            self.directory_entry(&directory, &path)?;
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
        match FileType::from_raw_mode(status.st_mode) {
            FileType::Directory => remaining.push(path),
            FileType::RegularFile => self.file(directory, name, path)?,
            _ => {
                if let Some((header, target)) = special_entry(directory, name, &status)? {
                    self.out.link(header, &path, &target)?;
                }
            }
        }
        Ok(())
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

        self.attributes(&status, Some(&file))?;
        let size = status.st_size.cast_unsigned();
        let content = FixedSizeReader {
            file: File::from(file),
            offset: 0,
            size,
        };
        self.out
            .file(header(&status, EntryType::Regular, size), &path, content)
    }

    fn attributes(&mut self, status: &Stat, file: Option<&impl AsFd>) -> io::Result<()> {
        self.out.extensions(&extensions(status, file)?)
    }
}

/// Returns the sorted names in a directory.
pub fn list_names(directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let file_system = fstatfs(directory)?.f_type;
    let entries = Dir::read_from(directory)?;
    // Entries of procfs and sysfs are not real files, and reading some has side effects.
    if matches!(file_system, PROC_SUPER_MAGIC | libc::SYSFS_MAGIC) {
        return Ok(Vec::new());
    }

    let mut names = Vec::new();
    for entry in entries {
        let name = entry?.file_name().to_bytes().to_vec();
        if !matches!(&*name, b"." | b"..") {
            names.push(name);
        }
    }

    names.sort();
    names.dedup(); // a name that is concurrently removed and recreated can be read twice
    Ok(names)
}

/// Returns the header of a symbolic link, a FIFO or a device, and the link's target; `None` for other files.
pub fn special_entry(
    directory: &OwnedFd,
    name: &[u8],
    status: &Stat,
) -> io::Result<Option<(Header, Vec<u8>)>> {
    let kind = match FileType::from_raw_mode(status.st_mode) {
        FileType::Symlink => {
            let target = match readlinkat(directory, name, Vec::new()) {
                Err(Errno::INVAL) => return Ok(None), // replaced since it was listed
                target => target?.into_bytes(),
            };
            return Ok(Some((header(status, EntryType::Symlink, 0), target)));
        }
        FileType::Fifo => EntryType::Fifo,
        FileType::CharacterDevice => EntryType::Char,
        FileType::BlockDevice => EntryType::Block,
        // The processes that listen on sockets recreate them.
        FileType::Socket | FileType::Unknown => return Ok(None),
        FileType::Directory | FileType::RegularFile => return Ok(None),
    };

    let mut header = header(status, kind, 0);
    header.set_device_major(major(status.st_rdev))?;
    header.set_device_minor(minor(status.st_rdev))?;
    Ok(Some((header, Vec::new())))
}

/// Returns PAX records for the sub-second modification time, and for extended attributes, which include ACLs.
pub fn extensions(status: &Stat, file: Option<&impl AsFd>) -> io::Result<Vec<(String, Vec<u8>)>> {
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

/// Upper bound in bytes on one extended attribute, and on the list of a file's attribute names. Source: Linux,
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
        .filter(|name| !name.is_empty() && *name != b"security.selinux")
        .map(|name| String::from_utf8_lossy(name).into_owned());
    Ok(names.collect())
}

/// Returns the header of an entry for a file, with `size` bytes of content.
pub fn header(status: &Stat, kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(status.st_mode & 0o7777);
    header.set_uid(status.st_uid.into());
    header.set_gid(status.st_gid.into());
    header.set_mtime(u64::try_from(status.st_mtime).unwrap_or(0));
    header.set_size(size);
    header
}

/// Reports whether an error means that a path no longer exists, or now refers to something else.
pub fn is_gone(error: &io::Error) -> bool {
    let gone = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::NXIO];
    error
        .raw_os_error()
        .is_some_and(|code| gone.iter().any(|gone| gone.raw_os_error() == code))
}

/// Reads exactly `size` bytes of a file. If the file shrinks concurrently, the rest is filled with zeros.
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

/// Reads as much of a range of a file as fits into `buffer`. If the file has shrunk, the rest is filled with zeros.
pub fn read_padded<'a>(
    file: &File,
    part: Range<u64>,
    buffer: &'a mut [u8],
) -> io::Result<&'a [u8]> {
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
mod tests {
    use super::*;

    #[test]
    fn a_file_that_changes_while_it_is_read_keeps_the_archive_whole() {
        let directory = tempfile::tempdir().unwrap();
        let file = File::create_new(directory.path().join("file")).unwrap();
        file.write_at(b"some", 0).unwrap();
        let mut reader = FixedSizeReader {
            file: File::open(directory.path().join("file")).unwrap(),
            offset: 0,
            size: 10,
        };
        let mut read = Vec::new();
        reader.read_to_end(&mut read).unwrap();
        assert_eq!(read, b"some\0\0\0\0\0\0");
    }

    #[test]
    fn patch_blocks_are_decoded_and_bounded() {
        let chunk = [&7_u64.to_le_bytes()[..], &2_u32.to_le_bytes(), b"ab"].concat();
        assert_eq!(
            read_patch_block(&mut &chunk[..]).unwrap(),
            Some((7, b"ab".to_vec()))
        );
        assert_eq!(read_patch_block(&mut &[][..]).unwrap(), None);
        assert!(read_patch_block(&mut &chunk[..13]).is_err());
        let endless = [&7_u64.to_le_bytes()[..], &u32::MAX.to_le_bytes()].concat();
        assert!(read_patch_block(&mut &endless[..]).is_err());
    }
}

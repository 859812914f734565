//! Unpacks image layers, the files of volumes, and files that are copied into a container. Archives are untrusted:
//! whatever they contain, nothing outside the target is touched.
//!
//! A layer is unpacked exactly as Docker's engines unpack it, quirks included, because images are tested with those.
//! Its whiteouts are converted to those of overlayfs. Archives of volumes have the format of [`mod@super::pack`].
//! Sources: OCI image specification 1.1, "Image Layer Filesystem Changeset"; moby, `go-archive`, `Unpack`; containerd,
//! `pkg/archive`, `applyNaive`; kernel documentation of overlayfs.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, Gid, Mode, OFlags, Timespec, Uid, XattrFlags, fchmod, fchown, fremovexattr,
    fsetxattr, fsync, openat, utimensat,
};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use tar::EntryType;

use super::compression::decompress;
use super::pack::{LISTING, PATCH, xattr_names};
use super::reader::{Entry, ForwardSeek, read_entries};
use super::tar_split::Recorder;
use crate::error::ImageError;
use crate::overlayfs;

mod file;
mod header;
mod parents;
mod special;
mod whiteout;

use file::COPY_BUFFER_BYTES;
use header::{components, mode, mtime, owner, times, xattrs};
use parents::{DIRECTORY, check_kind, remove};

/// Upper bound on the entries of one layer, including implicit parent directories; archives with more are refused.
pub const ENTRIES_MAX: usize = 1_000_000;
/// Upper bound on the size of one unpacked layer in bytes; larger archives are refused.
pub const LAYER_BYTES_MAX: u64 = 32 << 30;
/// Upper bound in bytes on the paths of an archive's directories, which are kept in memory until unpacking is complete;
/// archives with more are refused.
const PATHS_BYTES_MAX: usize = 64 << 20;
/// Upper bound on the names in one directory of a volume, in bytes.
const LISTING_BYTES_MAX: u64 = 1 << 30;

/// The result of unpacking a layer.
#[derive(Debug, PartialEq, Eq)]
pub struct Unpacked {
    /// Hexadecimal SHA-256 of the archive, its "diff ID".
    pub diff_id: String,
    /// Size of the archive in bytes.
    pub bytes: u64,
}

/// The kind of an archive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ArchiveKind {
    /// A layer of an image from any source.
    Layer,
    /// The files of a volume, which may be anything that a container can create.
    Volume,
    /// Files that a user copies into a container. They are read as a layer without whiteouts.
    Copy,
}

/// Where in the target an archive is unpacked, and how.
#[derive(Debug, Default)]
pub struct Destination {
    /// The directory into which the entries are unpacked.
    pub directory: Vec<u8>,
    /// The owner of all entries, or `None` to use the owners in the archive.
    pub owner: Option<(Uid, Gid)>,
    /// True to refuse replacing a directory with a non-directory, or the reverse.
    pub no_overwrite_dir_non_dir: bool,
}

impl ArchiveKind {
    fn noun(self) -> &'static str {
        match self {
            Self::Layer => "layer",
            Self::Volume => "volume",
            Self::Copy => "archive",
        }
    }

    /// Reports whether an archive of this kind may set an extended attribute. Images must not control overlayfs or set
    /// security labels.
    fn is_allowed(self, attribute: &[u8]) -> bool {
        let is_harmless = matches!(
            attribute,
            b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default"
        );
        let is_plain =
            attribute.starts_with(b"user.") && !attribute.starts_with(overlayfs::USER_PREFIX);
        self == Self::Volume || is_harmless || is_plain
    }
}

/// Unpacks the files of a volume into a directory, which may hold an earlier archive of the same volume: changed files
/// are replaced, and deleted files are removed. After an error, the directory may be partially updated. With `durably`,
/// all changes are on disk when this returns.
pub fn unpack_volume(archive: impl Read, target: &Path, durably: bool) -> Result<(), ImageError> {
    let mut unpacker = Unpacker::new(ArchiveKind::Volume, open(target)?, u64::MAX);
    unpacker.durably = durably;
    let mut archive = io::BufReader::with_capacity(COPY_BUFFER_BYTES, archive);

    read_entries(
        ForwardSeek::new(&mut archive),
        ImageError::archive,
        |entry| unpacker.unpack(entry),
    )?;
    unpacker
        .set_directory_times()
        .map_err(|error| ImageError::io("failed to unpack volume", error))?;

    // Read to the end: otherwise a sender that waits until everything was read would wait forever.
    io::copy(&mut archive, &mut io::sink())
        .map(drop)
        .map_err(ImageError::archive)
}

/// Unpacks a user's archive, which may be compressed, into an empty volume. Unlike a layer, it must have an entry and
/// the end marker; otherwise an archive that was truncated between two files would look complete.
pub fn unpack_backup(archive: impl Read, target: &Path) -> Result<(), ImageError> {
    let (_, plain) = decompress(archive).map_err(ImageError::archive)?;
    let mut archive = io::BufReader::with_capacity(COPY_BUFFER_BYTES, plain);
    let mut unpacker = Unpacker::new(ArchiveKind::Volume, open(target)?, u64::MAX);

    let mut is_empty = true;
    read_entries(
        ForwardSeek::new(&mut archive),
        ImageError::archive,
        |entry| {
            is_empty = false;
            unpacker.unpack(entry)
        },
    )?;

    if is_empty {
        let text = "the archive has no files: did the backup fail?";
        return Err(ImageError::Invalid(text.to_owned()));
    }
    check_end_marker(archive).map_err(ImageError::archive)?;
    unpacker
        .set_directory_times()
        .map_err(|error| ImageError::io("failed to unpack volume", error))
}

/// Reads what follows the first block of zeros: a second one, and nothing but padding. Source: POSIX, `pax`.
fn check_end_marker(mut rest: impl io::BufRead) -> io::Result<()> {
    const BLOCK_BYTES: usize = 512;

    let mut zeros: usize = 0;
    loop {
        let chunk = rest.fill_buf()?;
        if chunk.is_empty() {
            break;
        }
        if chunk.iter().any(|byte| *byte != 0) {
            return Err(io::Error::other(
                "it continues after its end marker, so it is damaged or consists of several archives",
            ));
        }

        let length = chunk.len();
        zeros = zeros.saturating_add(length);
        rest.consume(length);
    }

    if zeros < BLOCK_BYTES {
        return Err(io::Error::other(
            "it has no end marker, so it was truncated; use a complete backup",
        ));
    }
    Ok(())
}

/// Unpacks an uncompressed layer into an empty directory, and writes its tar-split data. After an error, the directory
/// may contain some of the files.
pub fn unpack(
    archive: impl Read,
    target: &Path,
    tar_split: impl Write,
    bytes_max: u64,
) -> Result<Unpacked, ImageError> {
    let tar_split = RefCell::new(Recorder::new(tar_split));
    let mut reader = LayerReader {
        inner: archive,
        hash: Sha256::new(),
        bytes: 0,
        bytes_max,
        tar_split: &tar_split,
    };

    let mut unpacker = Unpacker::new(ArchiveKind::Layer, open(target)?, bytes_max);
    read_entries(
        ForwardSeek::new(&mut reader),
        ImageError::archive,
        |entry| {
            if let Some(path) = content_path(entry)? {
                tar_split
                    .borrow_mut()
                    .file(&path, entry.size())
                    .map_err(tar_split_error)?;
            }
            unpacker.unpack(entry)
        },
    )?;
    unpacker
        .set_directory_times()
        .map_err(|error| ImageError::io("failed to unpack layer", error))?;

    // The digest covers the padding after the last entry too.
    io::copy(&mut reader, &mut io::sink()).map_err(ImageError::archive)?;
    let unpacked = Unpacked {
        diff_id: hex::encode(reader.hash.finalize()),
        bytes: reader.bytes,
    };

    tar_split.into_inner().finish().map_err(tar_split_error)?;
    Ok(unpacked)
}

fn tar_split_error(error: io::Error) -> ImageError {
    ImageError::io("failed to store the layer's tar-split data", error)
}

/// Returns the path of the file that stores an entry's content unchanged; `None` if there is no such file.
fn content_path<R>(entry: &Entry<'_, R>) -> Result<Option<Vec<u8>>, ImageError> {
    if !matches!(entry.kind(), EntryType::Regular | EntryType::Continuous)
        || entry.position().is_none()
    {
        return Ok(None);
    }

    let names = components(entry.path(), ArchiveKind::Layer)?;
    let is_file = names
        .last()
        .is_some_and(|name| !name.starts_with(whiteout::PREFIX));
    if !is_file || entry.size() == 0 {
        return Ok(None);
    }
    Ok(Some(names.join(&b'/')))
}

/// Unpacks files below the root of a container, which may be running. After an error, some of the files may remain.
pub fn unpack_copy(
    archive: impl Read,
    root: OwnedFd,
    destination: Destination,
) -> Result<(), ImageError> {
    let mut unpacker = Unpacker {
        destination,
        ..Unpacker::new(ArchiveKind::Copy, root, LAYER_BYTES_MAX)
    };
    let mut archive =
        io::BufReader::with_capacity(COPY_BUFFER_BYTES, archive.take(LAYER_BYTES_MAX));

    read_entries(
        ForwardSeek::new(&mut archive),
        ImageError::archive,
        |entry| unpacker.unpack(entry),
    )?;
    unpacker
        .set_directory_times()
        .map_err(|error| ImageError::io("failed to unpack archive", error))?;

    io::copy(&mut archive, &mut io::sink())
        .map(drop)
        .map_err(ImageError::archive)
}

/// Removes the extended attributes that a file has from an earlier archive or inherited from its directory. Labels that
/// the node itself sets are kept.
fn clear_xattrs(file: &OwnedFd) -> rustix::io::Result<()> {
    for name in xattr_names(file)? {
        if ArchiveKind::Copy.is_allowed(name.as_bytes()) {
            fremovexattr(file, name)?;
        }
    }
    Ok(())
}

/// Removes all entries of a directory that are not in `listing`, whose names are separated by NUL bytes.
fn remove_unlisted(directory: &OwnedFd, listing: &[u8]) -> rustix::io::Result<()> {
    let listed: BTreeSet<&[u8]> = listing.split(|byte| *byte == 0).collect();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if !matches!(name, b"." | b"..") && !listed.contains(name) {
            remove(directory, name)?;
        }
    }
    Ok(())
}

fn open(target: &Path) -> Result<OwnedFd, ImageError> {
    let opened = openat(
        CWD,
        target,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    );
    opened.map_err(|error| ImageError::io(&format!("failed to open {}", target.display()), error))
}

/// Counts, hashes and records what it reads. Fails after `bytes_max` bytes, to stop an endless stream.
struct LayerReader<'a, R, W: Write> {
    inner: R,
    tar_split: &'a RefCell<Recorder<W>>,
    hash: Sha256,
    bytes: u64,
    bytes_max: u64,
}

impl<R: Read, W: Write> Read for LayerReader<'_, R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes += count as u64;
        if self.bytes > self.bytes_max {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("layer exceeds {} bytes", self.bytes_max),
            ));
        }
        self.hash.update(&buffer[..count]);
        self.tar_split.borrow_mut().bytes(&buffer[..count])?;
        Ok(count)
    }
}

struct Unpacker {
    archive_kind: ArchiveKind,
    root: OwnedFd,
    destination: Destination,
    /// The directory of the last entry, kept open because archives list the entries of a directory one after another.
    parent: Option<(Vec<u8>, OwnedFd)>,
    directory_times: Vec<(Vec<u8>, Timespec)>,
    /// Total length of the paths in `directory_times` in bytes.
    path_bytes: usize,
    entries: usize,
    /// Total size of the unpacked files in bytes. With sparse files it can exceed the size of the archive.
    written: u64,
    bytes_max: u64,
    /// True if each file is flushed to disk.
    durably: bool,
}

impl Unpacker {
    fn new(archive_kind: ArchiveKind, root: OwnedFd, bytes_max: u64) -> Self {
        Self {
            archive_kind,
            root,
            destination: Destination::default(),
            parent: None,
            directory_times: Vec::new(),
            path_bytes: 0,
            entries: 0,
            written: 0,
            bytes_max,
            durably: false,
        }
    }

    /// Returns the path components of an entry, relative to the target; empty for the archive's root.
    fn target_components(&self, path: &[u8]) -> Result<Vec<Vec<u8>>, ImageError> {
        let names = components(path, self.archive_kind)?;
        if names.is_empty() {
            return Ok(names);
        }

        let directory = components(&self.destination.directory, self.archive_kind)?;
        Ok([directory, names].concat())
    }

    fn owner<R>(&self, entry: &Entry<'_, R>) -> Result<(Uid, Gid), ImageError> {
        match self.destination.owner {
            Some(owner) => Ok(owner),
            None => owner(entry),
        }
    }

    fn unpack<R: Read>(&mut self, entry: &mut Entry<'_, R>) -> Result<(), ImageError> {
        self.count_entry()?;

        let kind = entry.kind();
        let is_directory = kind == EntryType::Directory
            || (self.archive_kind == ArchiveKind::Volume && kind.as_byte() == LISTING);
        let path = self.target_components(entry.path())?;
        let Some((name, parents)) = path.split_last() else {
            // This is the target itself. A volume sets its attributes; those of an image's root are fixed.
            if is_directory && self.archive_kind == ArchiveKind::Volume {
                return self.finish_root(entry);
            }
            return Ok(());
        };

        let display_path = String::from_utf8_lossy_owned(path.join(&b'/'));
        let failed = |error: Errno| ImageError::entry(&display_path, error);
        let parent = self.parent(&parents.join(&b'/'))?;

        if self.archive_kind == ArchiveKind::Layer
            && whiteout::unpack(&parent, name).map_err(failed)?
        {
            return Ok(());
        }
        if self.destination.no_overwrite_dir_non_dir {
            check_kind(&parent, name, is_directory, &display_path)?;
        }

        if is_directory {
            self.ensure_directory(&parent, name).map_err(failed)?;
            self.defer_mtime(path.join(&b'/'), mtime(entry, self.archive_kind))?;
            let directory = openat(&parent, name, DIRECTORY, Mode::empty()).map_err(failed)?;
            return self.finish_directory(entry, &directory, &display_path);
        }

        match kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.remove_existing(&parent, name).map_err(failed)?;
                self.write_file(entry, &parent, name, &display_path)
            }
            other if self.archive_kind == ArchiveKind::Volume && other.as_byte() == PATCH => {
                self.patch_file(entry, &parent, name, &display_path)
            }
            _ => self.create_special(entry, &parent, name, &display_path),
        }
    }

    /// Counts an entry, or a parent directory that is created implicitly, against [`ENTRIES_MAX`].
    fn count_entry(&mut self) -> Result<(), ImageError> {
        self.entries += 1;
        if self.archive_kind != ArchiveKind::Volume && self.entries > ENTRIES_MAX {
            return Err(ImageError::Invalid(format!(
                "{} has more than {ENTRIES_MAX} entries",
                self.archive_kind.noun()
            )));
        }
        Ok(())
    }

    fn finish_root<R: Read>(&mut self, entry: &mut Entry<'_, R>) -> Result<(), ImageError> {
        let root = openat(&self.root, ".", DIRECTORY, Mode::empty())
            .map_err(|error| ImageError::entry("/", error))?;
        self.defer_mtime(Vec::new(), mtime(entry, self.archive_kind))?;
        self.finish_directory(entry, &root, "/")
    }

    /// Sets the attributes of a directory. If the entry lists the names in it, removes all others.
    fn finish_directory<R: Read>(
        &self,
        entry: &mut Entry<'_, R>,
        directory: &OwnedFd,
        display_path: &str,
    ) -> Result<(), ImageError> {
        if entry.kind().as_byte() == LISTING {
            let mut listing = Vec::new();
            entry
                .take(LISTING_BYTES_MAX)
                .read_to_end(&mut listing)
                .map_err(ImageError::archive)?;
            remove_unlisted(directory, &listing)
                .map_err(|error| ImageError::entry(display_path, error))?;
        }

        self.set_metadata(entry, directory, display_path)
    }

    /// Sets owner, attributes, mode and time, in Docker's order: changing the owner clears mode bits and capabilities,
    /// and the mode overrides the mask of an ACL.
    fn set_metadata<R: Read>(
        &self,
        entry: &Entry<'_, R>,
        file: &OwnedFd,
        display_path: &str,
    ) -> Result<(), ImageError> {
        let failed = |error: Errno| ImageError::entry(display_path, error);

        let (uid, gid) = self.owner(entry)?;
        fchown(file, Some(uid), Some(gid)).map_err(failed)?;

        if matches!(entry.kind().as_byte(), LISTING | PATCH) {
            clear_xattrs(file).map_err(failed)?;
        }
        for (name, value) in xattrs(entry, self.archive_kind) {
            fsetxattr(file, name, value, XattrFlags::empty()).map_err(failed)?;
        }

        fchmod(file, Mode::from_raw_mode(mode(entry)?)).map_err(failed)?;
        rustix::fs::futimens(file, &times(mtime(entry, self.archive_kind))).map_err(failed)?;

        if self.durably {
            fsync(file).map_err(failed)?;
        }
        Ok(())
    }

    /// Records the time of a directory for [`Self::set_directory_times`].
    fn defer_mtime(&mut self, path: Vec<u8>, time: Timespec) -> Result<(), ImageError> {
        // An incremental archive of a volume lists a new directory twice: before its files, and after them.
        self.path_bytes += match self.archive_kind {
            ArchiveKind::Volume => path.len().div_ceil(2),
            ArchiveKind::Layer | ArchiveKind::Copy => path.len(),
        };

        if self.path_bytes > PATHS_BYTES_MAX {
            let noun = self.archive_kind.noun();
            let limit =
                format!("the paths of the {noun}'s directories exceed {PATHS_BYTES_MAX} bytes");
            return Err(ImageError::Invalid(limit));
        }

        self.directory_times.push((path, time));
        Ok(())
    }

    /// Sets the times of directories. This comes last, because creating entries changes them. Skips directories that
    /// have been replaced since.
    fn set_directory_times(&self) -> rustix::io::Result<()> {
        for (path, time) in &self.directory_times {
            if let Ok(directory) = self.open(path) {
                let _ = utimensat(&directory, ".", &times(*time), AtFlags::SYMLINK_NOFOLLOW);
                if self.durably {
                    fsync(openat(&directory, ".", DIRECTORY, Mode::empty())?)?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

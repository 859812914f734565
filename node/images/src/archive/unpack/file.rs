//! Writes the content of files: all of it, or the parts that changed since an earlier archive.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags, openat};

use super::Unpacker;
use crate::archive::pack::read_patch_block;
use crate::archive::reader::Entry;
use crate::error::ImageError;

/// Number of bytes that are copied at once. A chunk of zeros becomes a hole, because database files have large ones.
pub(super) const COPY_BUFFER_BYTES: usize = 128 * 1024;

impl Unpacker {
    pub(super) fn write_file<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(parent, name, flags, Mode::from_raw_mode(0o600))
            .map_err(|error| ImageError::entry(display_path, error))?;
        let file = File::from(file);

        let bytes_left = self.bytes_max - self.written;
        let copied = copy_with_holes(
            &mut entry.by_ref().take(bytes_left.saturating_add(1)),
            &file,
            display_path,
        )?;
        if copied > bytes_left {
            return Err(ImageError::Invalid(format!(
                "{} exceeds {} bytes",
                self.archive_kind.noun(),
                self.bytes_max
            )));
        }

        self.written += copied;
        self.set_metadata(entry, &file.into(), display_path)
    }

    /// Changes parts of a file from an earlier archive, or creates a file from its parts.
    pub(super) fn patch_file<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        parent: &OwnedFd,
        name: &[u8],
        display_path: &str,
    ) -> Result<(), ImageError> {
        let mut head = [0; 9];
        entry.read_exact(&mut head).map_err(ImageError::archive)?;
        let [size @ .., is_new] = head;
        let size = u64::from_le_bytes(size);
        let is_new = is_new != 0;

        let mut flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if is_new {
            self.remove_existing(parent, name)
                .map_err(|error| ImageError::entry(display_path, error))?;
            flags |= OFlags::CREATE | OFlags::EXCL;
        }
        let file = openat(parent, name, flags, Mode::from_raw_mode(0o600));
        let file = File::from(file.map_err(|error| ImageError::entry(display_path, error))?);

        file.set_len(size)
            .map_err(|error| write_error(display_path, error))?;
        while let Some((offset, bytes)) = read_patch_block(entry).map_err(ImageError::archive)? {
            file.write_all_at(&bytes, offset)
                .map_err(|error| write_error(display_path, error))?;
        }

        self.set_metadata(entry, &file.into(), display_path)
    }
}

/// Copies a file, with holes where it is all zeros. Returns its length in bytes.
fn copy_with_holes(from: &mut impl Read, to: &File, display_path: &str) -> Result<u64, ImageError> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut length = 0;

    loop {
        let filled = fill(from, &mut buffer).map_err(ImageError::archive)?;
        if filled == 0 {
            break;
        }

        let chunk = &buffer[..filled];
        if chunk.iter().any(|byte| *byte != 0) {
            to.write_all_at(chunk, length)
                .map_err(|error| write_error(display_path, error))?;
        }
        length += filled as u64;
    }

    // The file may end with a hole.
    to.set_len(length)
        .map_err(|error| write_error(display_path, error))?;
    Ok(length)
}

/// Reads until `buffer` is full or the input ends. Returns the number of bytes read.
fn fill(from: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match from.read(&mut buffer[filled..])? {
            0 => break,
            count => filled += count,
        }
    }
    Ok(filled)
}

fn write_error(display_path: &str, error: io::Error) -> ImageError {
    ImageError::io(&format!("failed to unpack {display_path}"), error)
}

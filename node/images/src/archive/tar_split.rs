//! Records a layer's tar-split data, which is its archive without file contents, and rebuilds the archive from it. The
//! result has the same digest, so a node keeps only the unpacked files. Docker does the same, in a different format.
//!
//! The data is a gzip stream of segments. Each has a kind (1 byte), a size (8 bytes), a text length (4 bytes) and the
//! text; numbers are little-endian. A [`BYTES`] segment stands for its text, and a [`FILE`] segment for `size` bytes of
//! the file whose path is the text.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use sha2::{Digest, Sha256};

const BYTES: u8 = 0;
const FILE: u8 = 1;

/// Records the tar-split data of an archive while it is read.
pub struct Recorder<W: Write> {
    out: BufWriter<GzEncoder<W>>,
    /// Remaining bytes of the current file, which are not recorded.
    file_bytes_left: u64,
}

impl<W: Write> Recorder<W> {
    pub fn new(out: W) -> Self {
        Self {
            out: BufWriter::new(GzEncoder::new(out, Compression::fast())),
            file_bytes_left: 0,
        }
    }

    /// Records that the next bytes of the archive are the content of a file.
    pub fn file(&mut self, path: &[u8], bytes: u64) -> io::Result<()> {
        self.file_bytes_left = bytes;
        self.write_segment(FILE, bytes, path)
    }

    /// Records the next bytes of the archive.
    pub fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let skipped = bytes
            .len()
            .min(usize::try_from(self.file_bytes_left).unwrap_or(usize::MAX));
        self.file_bytes_left -= skipped as u64;
        if skipped == bytes.len() {
            Ok(())
        } else {
            self.write_segment(BYTES, 0, &bytes[skipped..])
        }
    }

    pub fn finish(self) -> io::Result<()> {
        self.out.into_inner()?.finish().map(drop)
    }

    fn write_segment(&mut self, kind: u8, bytes: u64, text: &[u8]) -> io::Result<()> {
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        self.out.write_all(&[kind])?;
        self.out.write_all(&bytes.to_le_bytes())?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(text)
    }
}

/// A writer that hashes and counts the bytes that it forwards.
pub struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    bytes: u64,
}

impl<W> HashingWriter<W> {
    pub fn new(inner: W) -> Self {
        Self {
            inner,
            hash: Sha256::new(),
            bytes: 0,
        }
    }

    /// Returns the digest, as `sha256:` and 64 digits, and the number of bytes.
    pub fn finish(self) -> (String, u64) {
        (
            format!("sha256:{}", hex::encode(self.hash.finalize())),
            self.bytes,
        )
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hash.update(&bytes[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes the archive of the layer that is unpacked in `tree`. Fails at the end if its digest is not `diff_id`, which
/// happens if the original archive had two files with the same name, or if the tree was modified.
pub fn assemble(
    tar_split: impl Read,
    tree: &Path,
    diff_id: &str,
    out: impl Write,
) -> io::Result<()> {
    let mut tar_split = BufReader::new(GzDecoder::new(tar_split));
    let tree = File::open(tree)?;
    let mut out = HashingWriter::new(out);

    let mut kind = [0];
    while tar_split.read(&mut kind)? == 1 {
        let mut bytes = [0; 8];
        let mut length = [0; 4];
        tar_split.read_exact(&mut bytes)?;
        tar_split.read_exact(&mut length)?;
        let mut text = tar_split.by_ref().take(u32::from_le_bytes(length).into());

        if kind == [BYTES] {
            io::copy(&mut text, &mut out)?;
            continue;
        }

        let mut path = Vec::new();
        text.read_to_end(&mut path)?;
        let file = open(&tree, &path).map_err(|_| mismatch(diff_id))?;
        let mut content = BufReader::with_capacity(1 << 16, file.take(u64::from_le_bytes(bytes)));
        io::copy(&mut content, &mut out)?;
    }

    if out.finish().0 == diff_id {
        Ok(())
    } else {
        Err(mismatch(diff_id))
    }
}

/// Opens a regular file of a layer, without following links out of the layer or opening a device.
fn open(tree: &File, path: &[u8]) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = openat2(
        tree,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )?;

    if FileType::from_raw_mode(fstat(&handle)?.st_mode) != FileType::RegularFile {
        return Err(io::ErrorKind::InvalidData.into());
    }
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

fn mismatch(diff_id: &str) -> io::Error {
    let text = format!(
        "failed to rebuild layer {diff_id}: its files do not match its digest; copy the image from its source"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

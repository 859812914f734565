//! The recipe of a layer: its archive without the content of its files. From the recipe and the unpacked files the
//! same archive comes out again, with the same digest, so a node need not keep both. Docker does the same with
//! `tar-split`.
//!
//! A recipe is a stream of gzip with steps. Each has a kind of one byte, a size of eight bytes, and a text that begins
//! with its length in four bytes; numbers are little-endian. [`BYTES`] stands for its text, [`FILE`] for so many bytes
//! of the file whose path is the text.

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

/// Writes a recipe while its archive is read.
pub struct Recorder<W: Write> {
    out: BufWriter<GzEncoder<W>>,
    /// Number of the archive's next bytes that a file has.
    file_bytes_left: u64,
}

impl<W: Write> Recorder<W> {
    pub fn new(out: W) -> Self {
        Self { out: BufWriter::new(GzEncoder::new(out, Compression::fast())), file_bytes_left: 0 }
    }

    /// Notes that the next bytes of the archive are the content of a file.
    pub fn file(&mut self, path: &[u8], bytes: u64) -> io::Result<()> {
        self.file_bytes_left = bytes;
        self.write_segment(FILE, bytes, path)
    }

    /// Notes the next bytes of the archive.
    pub fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let skipped = bytes.len().min(usize::try_from(self.file_bytes_left).unwrap_or(usize::MAX));
        self.file_bytes_left -= skipped as u64;
        if skipped == bytes.len() { Ok(()) } else { self.write_segment(BYTES, 0, &bytes[skipped..]) }
    }

    pub fn finish(self) -> io::Result<()> {
        self.out.into_inner()?.finish().map(drop)
    }

    fn write_segment(&mut self, kind: u8, bytes: u64, text: &[u8]) -> io::Result<()> {
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        [&[kind][..], &bytes.to_le_bytes(), &length.to_le_bytes(), text]
            .iter()
            .try_for_each(|part| self.out.write_all(part))
    }
}

/// Passes bytes on, and hashes and counts them.
pub struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    bytes: u64,
}

impl<W> HashingWriter<W> {
    pub fn new(inner: W) -> Self {
        Self { inner, hash: Sha256::new(), bytes: 0 }
    }

    /// Returns the digest, as `sha256:` and 64 digits, and the number of bytes.
    pub fn finish(self) -> (String, u64) {
        (format!("sha256:{}", hex::encode(self.hash.finalize())), self.bytes)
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

/// Writes the archive of the layer that is unpacked in `tree`. Fails at the end if that has another digest than
/// `diff_id`: the archive had two files of one name, or somebody has changed the tree.
pub fn assemble(tar_split: impl Read, tree: &Path, diff_id: &str, out: impl Write) -> io::Result<()> {
    let mut tar_split = BufReader::new(GzDecoder::new(tar_split));
    let tree = File::open(tree)?;
    let mut out = HashingWriter::new(out);
    let mut kind = [0];
    while tar_split.read(&mut kind)? == 1 {
        let mut bytes = [0; 8];
        let mut length = [0; 4];
        tar_split.read_exact(&mut bytes).and_then(|()| tar_split.read_exact(&mut length))?;
        let mut text = tar_split.by_ref().take(u32::from_le_bytes(length).into());
        if kind == [BYTES] {
            io::copy(&mut text, &mut out)?;
            continue;
        }
        let mut path = Vec::new();
        text.read_to_end(&mut path)?;
        let file = open(&tree, &path).map_err(|_| mismatch(diff_id))?;
        io::copy(&mut BufReader::with_capacity(1 << 16, file.take(u64::from_le_bytes(bytes))), &mut out)?;
    }
    if out.finish().0 == diff_id { Ok(()) } else { Err(mismatch(diff_id)) }
}

/// Opens a regular file of a layer. Its links lead nowhere else, and none of its devices is opened.
fn open(tree: &File, path: &[u8]) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = openat2(tree, path, flags, Mode::empty(), ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)?;
    if FileType::from_raw_mode(fstat(&handle)?.st_mode) != FileType::RegularFile {
        return Err(io::ErrorKind::InvalidData.into());
    }
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

fn mismatch(diff_id: &str) -> io::Error {
    let text =
        format!("the files of the layer {diff_id} do not give its archive again: copy the image from its source");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

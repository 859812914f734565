//! Detects and decodes the compression formats that Docker accepts: gzip, bzip2, xz and zstd.

use std::io::{self, BufReader, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;

/// Upper bound on the window of earlier content that a decoder keeps in memory, as a power of two in bytes. Archives
/// that need more are refused; `zstd --ultra -22` and `xz -9` need less.
const WINDOW_LOG_MAX: u32 = 27;
/// The same bound for all memory of the xz decoder, in KiB.
const XZ_KIB_MAX: u32 = (1 << (WINDOW_LOG_MAX - 10)) + 1024;
/// Size of the buffer for compressed bytes.
const BUFFER_BYTES: usize = 256 * 1024;

/// A compression format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Plain,
    Gzip,
    Bzip2,
    Xz,
    Zstd,
}

impl Format {
    /// Number of leading bytes that identify a format.
    const MAGIC_BYTES: u64 = 10;

    fn detect(magic: &[u8]) -> Self {
        match magic {
            [0x1f, 0x8b, 8, ..] => Self::Gzip,
            [b'B', b'Z', b'h', b'1'..=b'9', rest @ ..] if is_bzip2_block(rest) => Self::Bzip2,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            // A data frame or a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            _ => Self::Plain,
        }
    }
}

/// Reports whether `bytes` begin a bzip2 block or its end-of-stream marker. `BZh` alone does not identify the format,
/// because the first name in a plain archive may begin with it too.
fn is_bzip2_block(bytes: &[u8]) -> bool {
    const BLOCK: [u8; 6] = [0x31, 0x41, 0x59, 0x26, 0x53, 0x59];
    const END_OF_STREAM: [u8; 6] = [0x17, 0x72, 0x45, 0x38, 0x50, 0x90];
    bytes.starts_with(&BLOCK) || bytes.starts_with(&END_OF_STREAM)
}

/// Returns the detected format and a reader of the decompressed content.
pub fn decompress<'a>(mut from: impl Read + 'a) -> io::Result<(Format, Box<dyn Read + 'a>)> {
    let mut magic = Vec::new();
    from.by_ref()
        .take(Format::MAGIC_BYTES)
        .read_to_end(&mut magic)?;
    let format = Format::detect(&magic);

    let from = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic).chain(from));
    let plain: Box<dyn Read + 'a> = match format {
        Format::Plain => Box::new(from),
        Format::Gzip => Box::new(MultiGzDecoder::new(from)),
        Format::Bzip2 => Box::new(MultiBzDecoder::new(from)),
        Format::Xz => Box::new(XzReader::new_mem_limit(from, true, XZ_KIB_MAX)),
        Format::Zstd => {
            let mut decoder = zstd::Decoder::with_buffer(from)?;
            decoder.window_log_max(WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
    };
    Ok((format, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    const XZ: &str = "fd377a585a000004e6d6b4460200210116000000742fe5a301000473686f616c00000000acd50a0a3d384f8300011d05b82d80af1fb6f37d\
                      010000000004595a";
    const XZ_OF_A_GIBIBYTE: &str = "fd377a585a000004e6d6b44602002101240000005e1fc7f901000473686f616c00000000acd50a0a3d384f8300011d05b8\
                                    2d80af1fb6f37d010000000004595a";
    const BZIP2: &str =
        "425a68393141592653594b30fa6f00000201802044880020002186819a035371772453850904b30fa6f0";
    const BZIP2_OF_NOTHING: &str = "425a683917724538509000000000";
    const GZIP: &str = "1f8b08000000000002032bcec84fcc01006649abfd05000000";
    const ZSTD: &str = "28b52ffd045829000073686f616c510d6c18";
    const ZSTD_TO_SKIP: &str = "502a4d1803000000616263";

    fn read(hexadecimal: &str) -> (Format, io::Result<String>) {
        let bytes = hex::decode(hexadecimal).unwrap();
        let (format, mut plain) = decompress(&*bytes).unwrap();
        let mut text = String::new();
        (format, plain.read_to_string(&mut text).map(|_| text))
    }

    #[test]
    fn the_first_bytes_identify_a_compression() {
        for (name, bytes, format, want) in [
            ("xz", XZ.to_owned(), Format::Xz, "shoal"),
            ("two of xz", XZ.repeat(2), Format::Xz, "shoalshoal"),
            ("bzip2", BZIP2.to_owned(), Format::Bzip2, "shoal"),
            (
                "bzip2 of nothing",
                BZIP2_OF_NOTHING.to_owned(),
                Format::Bzip2,
                "",
            ),
            ("two of gzip", GZIP.repeat(2), Format::Gzip, "shoalshoal"),
            ("zstd", ZSTD.to_owned(), Format::Zstd, "shoal"),
            (
                "zstd in chunks",
                format!("{ZSTD_TO_SKIP}{ZSTD}{ZSTD_TO_SKIP}{ZSTD}"),
                Format::Zstd,
                "shoalshoal",
            ),
            (
                "a file BZhaven",
                hex::encode("BZhaven"),
                Format::Plain,
                "BZhaven",
            ),
            ("nothing", String::new(), Format::Plain, ""),
        ] {
            let (found, text) = read(&bytes);
            assert_eq!((found, text.unwrap().as_str()), (format, want), "{name}");
        }
    }

    #[test]
    fn archives_that_need_much_memory_or_are_cut_short_are_refused() {
        assert!(
            read(XZ_OF_A_GIBIBYTE)
                .1
                .unwrap_err()
                .to_string()
                .contains("memory")
        );
        for whole in [XZ, BZIP2, GZIP, ZSTD] {
            assert!(read(&whole[..whole.len() - 6]).1.is_err(), "{whole}");
        }
    }
}

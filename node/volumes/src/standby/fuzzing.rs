//! The entry point of `tests/fuzz` into this package.

use std::io;

use super::frames::{FrameReader, Message};
use crate::delta::{Sample, Snapshot};

/// Reads the frames of a replication cycle. Segments are not decompressed, so that a fuzzer reaches their content.
pub fn read_cycle(bytes: &[u8]) {
    let mut frames = FrameReader(bytes);
    while read_next(&mut frames).is_ok() {}
}

fn read_next(frames: &mut FrameReader<&[u8]>) -> io::Result<()> {
    match frames.message()? {
        Message::Begin { .. } => frames
            .segment(|segment| Snapshot::decode(segment))
            .map(drop),
        Message::Sample { .. } => frames
            .segment(|segment| Ok(serde_json::from_reader::<_, Sample>(segment)?))
            .map(drop),
        _ => Ok(()),
    }
}

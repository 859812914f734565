//! The format of the [parts](shoal_protocol::stack::Part) of a stack's record: JSON, compressed with zlib.
//!
//! A release continues across an upgrade, so a field of a stored type is never renamed, and a new one has a default. The
//! test `format` reads a stored release to check that.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Upper bound on the JSON of a plan in bytes, and so on the body of a submission.
pub const PLAN_BYTES_MAX: usize = 8 << 20;

/// A part is damaged, or has a later format.
#[derive(Debug, thiserror::Error)]
#[error("failed to read the stack's record: {0}")]
pub struct FormatError(#[from] serde_json::Error);

/// Returns the bytes of a part.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder
        .write_all(to_json(value).as_bytes())
        .and_then(|()| encoder.finish())
        .expect("writing to memory does not fail")
}

/// Reads what [`encode`] has returned.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FormatError> {
    let mut json = Vec::new();
    // Resolved images and logins make a plan larger than its submission.
    let mut decoder = ZlibDecoder::new(bytes).take(2 * PLAN_BYTES_MAX as u64);
    decoder
        .read_to_end(&mut json)
        .map_err(serde_json::Error::io)?;
    Ok(serde_json::from_slice(&json)?)
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value)
        .expect("the parts of a release have only strings and numbers as keys")
}

//! The frames of Docker's multiplexed stream, which carries standard output and error in one response. Source: moby,
//! `stdcopy`.

/// Length of a header: one byte for the stream, three zeros, and the payload's length in big-endian order.
pub const HEADER_BYTES: usize = 8;
/// Upper bound on the payload of one frame. A larger length means that the stream has a different format.
const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// The stream that a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// The standard output of the process.
    Stdout = 1,
    /// The standard error of the process.
    Stderr = 2,
    /// An error of the daemon that explains why output is missing. Clients stop reading at it.
    SystemError = 3,
}

/// The bytes are not a multiplexed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a multiplexed output stream")]
pub struct Malformed;

/// Returns one frame whose payload is the concatenation of `parts`.
pub fn encode(stream: Stream, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let length_field = u32::try_from(length).expect("a line of output is far below 4 GiB");

    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.extend([stream as u8, 0, 0, 0]);
    frame.extend(length_field.to_be_bytes());
    for part in parts {
        frame.extend_from_slice(part);
    }
    frame
}

/// Returns the stream and the payload of the first frame in `buffer`, or `None` if that frame is incomplete.
pub fn decode(buffer: &[u8]) -> Result<Option<(Stream, &[u8])>, Malformed> {
    let Some((header, rest)) = buffer.split_first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };

    let [stream, _, _, _, length @ ..] = *header;
    let stream = match stream {
        0 | 1 => Stream::Stdout,
        2 => Stream::Stderr,
        3 => Stream::SystemError,
        _ => return Err(Malformed),
    };

    let length = u32::from_be_bytes(length) as usize;
    if length > PAYLOAD_BYTES_MAX {
        return Err(Malformed);
    }
    Ok(rest.get(..length).map(|payload| (stream, payload)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_decoded_once_it_is_complete() {
        let frame = encode(Stream::Stderr, &[b"ab", b"c"]);
        assert_eq!(frame, b"\x02\0\0\0\0\0\0\x03abc");
        assert!((0..frame.len()).all(|length| decode(&frame[..length]) == Ok(None)));
        assert_eq!(decode(&frame), Ok(Some((Stream::Stderr, &b"abc"[..]))));
    }

    #[test]
    fn other_formats_and_oversized_frames_are_refused() {
        assert_eq!(decode(b"{\"message\""), Err(Malformed));
        assert_eq!(decode(b"\x01\0\0\0\x7f\0\0\0"), Err(Malformed));
    }
}

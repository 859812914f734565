//! Docker's multiplexed stream of standard output and error: each piece follows a header of eight bytes.

use std::io;

use axum::body::{Body, BodyDataStream};
use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::{self, BoxStream};

use shoal_containers::driver::LogStream;

/// Length of a header: one byte for the stream, three zeros, and the piece's length in big-endian order.
pub(super) const HEADER_BYTES: usize = 8;
/// Upper bound on the bytes of one piece; a larger one means a different format and ends the stream with an error.
const PIECE_BYTES_MAX: usize = 4 << 20;

/// A stream of complete pieces, each with its header.
pub(super) type Frames = BoxStream<'static, io::Result<Bytes>>;

/// Returns the media type of output with headers, or of `raw` output without them.
pub(super) fn content_type(raw: bool) -> &'static str {
    if raw { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" }
}

/// Puts a header before the parts of one piece.
pub(super) fn frame(stream: LogStream, parts: &[&[u8]]) -> Bytes {
    match stream {
        LogStream::Stdout => numbered(1, parts),
        LogStream::Stderr => numbered(2, parts),
    }
}

/// Returns the piece at which clients stop with an error.
pub(super) fn system_error(text: &str) -> Bytes {
    numbered(shoal_protocol::docker_api::SYSTEM_ERROR_STREAM, &[text.as_bytes(), b"\n"])
}

fn numbered(stream: u8, parts: &[&[u8]]) -> Bytes {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + length);
    frame.put_u8(stream);
    frame.put_bytes(0, 3);
    frame.put_u32(u32::try_from(length).expect("a line of output is far below 4 GiB"));
    for part in parts {
        frame.put_slice(part);
    }
    frame.freeze()
}

/// Returns the stream and the content of a complete piece; `None` if it is malformed.
pub(super) fn unframe(frame: &Bytes) -> Option<(LogStream, Bytes)> {
    let stream = match frame.first()? {
        0 | 1 => LogStream::Stdout,
        2 => LogStream::Stderr,
        _ => return None,
    };
    (frame.len() >= HEADER_BYTES).then(|| (stream, frame.slice(HEADER_BYTES..)))
}

/// Splits another node's response into complete pieces, so that the output of several nodes can be interleaved.
pub(super) fn split(body: Body) -> Frames {
    struct State {
        body: BodyDataStream,
        buffer: BytesMut,
        ended: bool,
    }
    let state = State { body: body.into_data_stream(), buffer: BytesMut::new(), ended: false };
    stream::unfold(state, |mut state| async move {
        loop {
            if state.ended {
                return None;
            }
            match take_frame(&mut state.buffer) {
                Ok(Some(frame)) => return Some((Ok(frame), state)),
                Ok(None) => {}
                Err(error) => {
                    state.ended = true;
                    return Some((Err(error), state));
                }
            }
            match state.body.next().await {
                Some(Ok(bytes)) => state.buffer.extend_from_slice(&bytes),
                Some(Err(error)) => {
                    state.ended = true;
                    return Some((Err(io::Error::other(error)), state));
                }
                None if state.buffer.is_empty() => return None,
                None => {
                    state.ended = true;
                    return Some((Err(io::ErrorKind::UnexpectedEof.into()), state));
                }
            }
        }
    })
    .boxed()
}

fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    let Some((header, _)) = buffer.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [stream, _, _, _, length @ ..] = *header;
    let length = u32::from_be_bytes(length) as usize;
    if !(0..=2).contains(&stream) || length > PIECE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a stream of output"));
    }
    let whole = HEADER_BYTES + length;
    Ok((buffer.len() >= whole).then(|| buffer.split_to(whole).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pieces(chunks: Vec<&'static [u8]>) -> Vec<Result<Bytes, io::ErrorKind>> {
        let chunks = stream::iter(chunks.into_iter().map(|chunk| Ok::<_, io::Error>(Bytes::from_static(chunk))));
        split(Body::from_stream(chunks)).map(|piece| piece.map_err(|error| error.kind())).collect().await
    }

    #[tokio::test]
    async fn pieces_are_whole_however_they_arrive() {
        let a = frame(LogStream::Stdout, &[b"ab", b"c\n"]);
        let b = frame(LogStream::Stderr, &[b"x"]);
        assert_eq!(&a[..], b"\x01\0\0\0\0\0\0\x04abc\n");
        let got = pieces(vec![b"\x01\0\0\0\0\0\0\x04a", b"bc\n\x02\0\0", b"\0\0\0\0\x01x"]).await;
        assert_eq!(unframe(&b), Some((LogStream::Stderr, Bytes::from_static(b"x"))));
        assert_eq!(got, [Ok(a), Ok(b)]);
    }

    #[tokio::test]
    async fn a_body_without_frames_ends_with_an_error() {
        assert_eq!(pieces(vec![b"{\"message\":\"no\"}"]).await, [Err(io::ErrorKind::InvalidData)]);
        assert_eq!(pieces(vec![b"\x01\0\0\0\0\0\0\x04a"]).await, [Err(io::ErrorKind::UnexpectedEof)]);
    }
}

//! Docker's multiplexed stream of standard output and error, in which each frame starts with an eight-byte header.

use std::io;

use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use shoal_containers::driver::LogStream;
use shoal_protocol::docker_api::frame::{self, HEADER_BYTES, Malformed, Stream};

/// A stream of complete frames, each with its header.
pub(crate) type Frames = BoxStream<'static, io::Result<Bytes>>;

/// Returns the media type of output with headers, or of `raw` output without them.
pub(crate) fn content_type(raw: bool) -> &'static str {
    if raw {
        "application/vnd.docker.raw-stream"
    } else {
        "application/vnd.docker.multiplexed-stream"
    }
}

/// Concatenates `parts` into one frame, with its header.
pub(crate) fn frame(stream: LogStream, parts: &[&[u8]]) -> Bytes {
    match stream {
        LogStream::Stdout => frame::encode(Stream::Stdout, parts).into(),
        LogStream::Stderr => frame::encode(Stream::Stderr, parts).into(),
    }
}

/// Returns the frame that makes clients stop with an error.
pub(crate) fn system_error(text: &str) -> Bytes {
    frame::encode(Stream::SystemError, &[text.as_bytes(), b"\n"]).into()
}

/// Returns the stream and the content of a complete frame; `None` if it is malformed.
pub(crate) fn unframe(frame: &Bytes) -> Option<(LogStream, Bytes)> {
    match frame::decode(frame).ok()?? {
        (Stream::Stdout, payload) => Some((LogStream::Stdout, frame.slice_ref(payload))),
        (Stream::Stderr, payload) => Some((LogStream::Stderr, frame.slice_ref(payload))),
        (Stream::SystemError, _) => None,
    }
}

/// Splits another node's response into complete frames, so that the output of several nodes can be interleaved.
pub(crate) fn split(body: Body) -> Frames {
    let state = (body.into_data_stream(), BytesMut::new());
    stream::try_unfold(state, |(mut body, mut buffer)| async move {
        let frame = read_frame(&mut body, &mut buffer).await?;
        Ok(frame.map(|frame| (frame, (body, buffer))))
    })
    .boxed()
}

/// Reads until `buffer` starts with a complete frame, and returns that; `None` at the end of the body.
async fn read_frame(body: &mut BodyDataStream, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    loop {
        if let Some(frame) = take_frame(buffer)? {
            return Ok(Some(frame));
        }
        match body.next().await {
            Some(Ok(bytes)) => buffer.extend_from_slice(&bytes),
            Some(Err(error)) => return Err(io::Error::other(error)),
            None if buffer.is_empty() => return Ok(None),
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

fn take_frame(buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    match frame::decode(buffer) {
        Ok(None) => Ok(None),
        Ok(Some((Stream::Stdout | Stream::Stderr, payload))) => {
            Ok(Some(buffer.split_to(HEADER_BYTES + payload.len()).freeze()))
        }
        Ok(Some((Stream::SystemError, _))) | Err(Malformed) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, Malformed))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn split_chunks(chunks: Vec<&'static [u8]>) -> Vec<Result<Bytes, io::ErrorKind>> {
        let chunks = stream::iter(
            chunks
                .into_iter()
                .map(|chunk| Ok::<_, io::Error>(Bytes::from_static(chunk))),
        );
        split(Body::from_stream(chunks))
            .map(|result| result.map_err(|error| error.kind()))
            .collect()
            .await
    }

    #[tokio::test]
    async fn frames_are_reassembled_across_chunks() {
        let a = frame(LogStream::Stdout, &[b"ab", b"c\n"]);
        let b = frame(LogStream::Stderr, &[b"x"]);
        assert_eq!(&a[..], b"\x01\0\0\0\0\0\0\x04abc\n");
        let got = split_chunks(vec![
            b"\x01\0\0\0\0\0\0\x04a",
            b"bc\n\x02\0\0",
            b"\0\0\0\0\x01x",
        ])
        .await;
        assert_eq!(
            unframe(&b),
            Some((LogStream::Stderr, Bytes::from_static(b"x")))
        );
        assert_eq!(got, [Ok(a), Ok(b)]);
    }

    #[tokio::test]
    async fn a_body_without_frames_ends_with_an_error() {
        assert_eq!(
            split_chunks(vec![b"{\"message\":\"no\"}"]).await,
            [Err(io::ErrorKind::InvalidData)]
        );
        assert_eq!(
            split_chunks(vec![b"\x01\0\0\0\0\0\0\x04a"]).await,
            [Err(io::ErrorKind::UnexpectedEof)]
        );
    }
}

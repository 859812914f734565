//! Docker's format for standard output and error in one stream, used by `logs` and `exec`.

use std::io::{self, Write};

use http_body_util::BodyExt;
use hyper::body::Incoming;

use shoal_protocol::docker_api::frame;

use crate::error::CliError;
use crate::output::written;

/// The stream that a frame was written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    /// Writes bytes to the same stream of this process and flushes it.
    pub(crate) fn write(&self, bytes: &[u8]) -> Result<(), CliError> {
        fn write(mut to: impl Write, bytes: &[u8]) -> io::Result<()> {
            to.write_all(bytes).and_then(|()| to.flush())
        }

        written(match self {
            Self::Stdout => write(io::stdout().lock(), bytes),
            Self::Stderr => write(io::stderr().lock(), bytes),
        })
    }
}

/// Demultiplexes a response of the daemon to the standard output and error of this process.
pub(crate) async fn show(mut body: Incoming) -> Result<(), CliError> {
    let mut frames = FrameDecoder::default();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| CliError::Failed(format!("the output ended early: {error}")))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };

        frames.feed(&data);
        while let Some((stream, bytes)) = frames.next()? {
            stream.write(&bytes)?;
        }
    }
    frames.finish()
}

/// Splits a response of the daemon into frames of output.
#[derive(Default)]
pub(crate) struct FrameDecoder {
    buffer: Vec<u8>,
}

impl FrameDecoder {
    /// Appends bytes that have arrived.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Fails if the output ended in the middle of a frame.
    pub(crate) fn finish(&self) -> Result<(), CliError> {
        if self.buffer.is_empty() {
            Ok(())
        } else {
            Err(CliError::Failed(
                "the output of the daemon is incomplete".to_owned(),
            ))
        }
    }

    /// Returns the next complete frame; `None` if more bytes are needed.
    pub(crate) fn next(&mut self) -> Result<Option<(Stream, Vec<u8>)>, CliError> {
        let decoded = frame::decode(&self.buffer)
            .map_err(|error| CliError::Failed(format!("the daemon's response is {error}")))?;
        let Some((stream, payload)) = decoded else {
            return Ok(None);
        };

        let payload = payload.to_vec();
        self.buffer.drain(..frame::HEADER_BYTES + payload.len());
        match stream {
            frame::Stream::Stdout => Ok(Some((Stream::Stdout, payload))),
            frame::Stream::Stderr => Ok(Some((Stream::Stderr, payload))),
            frame::Stream::SystemError => Err(CliError::Failed(
                String::from_utf8_lossy(&payload).trim_end().to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_however_the_stream_is_chunked() {
        let bytes = b"\x01\0\0\0\0\0\0\x03abc\x02\0\0\0\0\0\0\x01x";
        for cut in 0..bytes.len() {
            let mut frames = FrameDecoder::default();
            let mut got = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                frames.feed(part);
                while let Some(frame) = frames.next().unwrap() {
                    got.push(frame);
                }
            }
            frames.finish().unwrap();
            assert_eq!(
                got,
                [
                    (Stream::Stdout, b"abc".to_vec()),
                    (Stream::Stderr, b"x".to_vec())
                ]
            );
        }
        let mut frames = FrameDecoder {
            buffer: b"{\"message\"".to_vec(),
        };
        assert!(frames.next().is_err() && frames.finish().is_err());
    }
}

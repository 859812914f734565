//! Docker's format for standard output and error in one stream, used by `logs` and `exec`.

use std::io::{self, Write};

use http_body_util::BodyExt;
use hyper::body::Incoming;

use shoal_protocol::docker_api::frame;

use crate::error::CliError;
use crate::output::written;

/// The stream that a piece of output was written to.
#[derive(Debug, PartialEq, Eq)]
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

/// Writes the output in an answer of the daemon to the streams of this process, each piece as `change` returns it.
pub(crate) async fn show(
    mut body: Incoming,
    mut change: impl AsyncFnMut(Vec<u8>) -> Result<Vec<u8>, CliError>,
) -> Result<(), CliError> {
    let mut pieces = Pieces::default();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| CliError::Failed(format!("the output ended early: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        pieces.feed(&data);
        while let Some((stream, bytes)) = pieces.next()? {
            stream.write(&change(bytes).await?)?;
        }
    }
    pieces.end()
}

/// Splits an answer of the daemon into pieces of output.
#[derive(Default)]
pub(crate) struct Pieces {
    buffer: Vec<u8>,
}

impl Pieces {
    /// Appends bytes that have arrived.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Fails if the output ended in the middle of a piece.
    pub(crate) fn end(&self) -> Result<(), CliError> {
        if self.buffer.is_empty() {
            Ok(())
        } else {
            Err(CliError::Failed("the output of the daemon is incomplete".to_owned()))
        }
    }

    /// Returns the next complete piece; `None` if more bytes are needed.
    pub(crate) fn next(&mut self) -> Result<Option<(Stream, Vec<u8>)>, CliError> {
        let decoded =
            frame::decode(&self.buffer).map_err(|error| CliError::Failed(format!("the daemon's answer is {error}")))?;
        let Some((stream, payload)) = decoded else { return Ok(None) };
        let payload = payload.to_vec();
        self.buffer.drain(..frame::HEADER_BYTES + payload.len());
        match stream {
            frame::Stream::Stdout => Ok(Some((Stream::Stdout, payload))),
            frame::Stream::Stderr => Ok(Some((Stream::Stderr, payload))),
            frame::Stream::SystemError => {
                Err(CliError::Failed(String::from_utf8_lossy(&payload).trim_end().to_owned()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_multiplex_is_taken_apart_wherever_it_was_cut() {
        let bytes = b"\x01\0\0\0\0\0\0\x03abc\x02\0\0\0\0\0\0\x01x";
        for cut in 0..bytes.len() {
            let mut pieces = Pieces::default();
            let mut got = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                pieces.feed(part);
                while let Some(piece) = pieces.next().unwrap() {
                    got.push(piece);
                }
            }
            pieces.end().unwrap();
            assert_eq!(got, [(Stream::Stdout, b"abc".to_vec()), (Stream::Stderr, b"x".to_vec())]);
        }
        let mut pieces = Pieces { buffer: b"{\"message\"".to_vec() };
        assert!(pieces.next().is_err() && pieces.end().is_err());
    }
}

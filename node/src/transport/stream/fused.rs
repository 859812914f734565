//! Keeps a stream whose negotiation has failed from being used again.
//!
//! The protocol of a stream is confirmed by its first read. If that fails, as when the peer dies, multistream-select
//! 0.14 panics on the next call. The other half of a split stream makes that call, as it is unaware of the failure.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that repeats the error of its first read for every later call.
#[derive(Debug)]
pub(super) struct Fused<S> {
    inner: S,
    negotiation: Negotiation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Negotiation {
    Pending,
    Confirmed,
    Failed(io::ErrorKind),
}

impl<S: Unpin> Fused<S> {
    pub(super) fn new(inner: S) -> Self {
        Self {
            inner,
            negotiation: Negotiation::Pending,
        }
    }

    fn usable(&mut self) -> io::Result<Pin<&mut S>> {
        match self.negotiation {
            Negotiation::Pending | Negotiation::Confirmed => Ok(Pin::new(&mut self.inner)),
            Negotiation::Failed(kind) => {
                Err(io::Error::new(kind, "the node did not accept the stream"))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Fused<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(self.usable()?.poll_read(cx, buffer));
        if self.negotiation == Negotiation::Pending {
            self.negotiation = match &result {
                Ok(()) => Negotiation::Confirmed,
                Err(error) => Negotiation::Failed(error.kind()),
            };
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Fused<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.usable()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.usable()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.usable()?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_util::io::StreamReader;

    use super::*;

    /// Returns a stream that takes all writes, and whose reads give these bytes and then an error.
    fn breaking_after(bytes: &'static [u8]) -> impl AsyncRead + AsyncWrite + Unpin {
        let reads = [
            Ok(bytes),
            Err(io::Error::from(io::ErrorKind::ConnectionReset)),
        ];
        let reader = StreamReader::new(futures::stream::iter(reads));
        Fused::new(tokio::io::join(reader, tokio::io::sink()))
    }

    #[tokio::test]
    async fn nothing_reaches_a_stream_whose_first_read_has_failed() {
        let mut stream = breaking_after(b"");
        stream.write_u8(1).await.unwrap();
        stream.read_u8().await.unwrap_err();

        for result in [
            stream.write_u8(1).await,
            stream.flush().await,
            stream.shutdown().await,
        ] {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn a_later_error_leaves_the_other_direction_alone() {
        let mut stream = breaking_after(b"a");
        stream.read_u8().await.unwrap();
        stream.read_u8().await.unwrap_err();
        stream.flush().await.unwrap();
    }
}

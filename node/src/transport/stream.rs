//! [`PeerStream`], the byte stream to another node that tunnels, packets and API calls use.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use libp2p::swarm::Stream;
use shoal_protocol::NodeId;
use shoal_semaphore::Permit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::compat::FuturesAsyncReadCompatExt;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::activity::Activity;
use super::framing::Framed;
use fused::Fused;

mod fused;

/// A stream to another node: ordered bytes in both directions, authenticated and encrypted, with backpressure. Shutting
/// it down ends one direction only. The opener must write first, as the other node learns of the stream with its first
/// bytes.
pub struct PeerStream {
    inner: Box<dyn Duplex>,
    gone: CancellationToken,
    _permit: Option<Permit<NodeId>>,
}

/// The state that ties a stream to its link.
pub(super) struct LinkTie {
    /// Cancelled when the stream has to end.
    pub(super) ended: CancellationToken,
    pub(super) activity: Arc<Activity>,
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

impl PeerStream {
    /// Returns a stream that does not depend on a link.
    pub(super) fn new(stream: Stream) -> Self {
        Self {
            inner: Box::new(Fused::new(stream.compat())),
            gone: CancellationToken::new(),
            _permit: None,
        }
    }

    /// Returns a stream that fails once its link has ended. Without that, streams of a dead connection would hang:
    /// libp2p tries to send the remaining data before it closes the connection, which may take minutes to fail.
    pub(super) fn on_link(
        stream: Stream,
        link: LinkTie,
        permit: Permit<NodeId>,
        is_framed: bool,
    ) -> Self {
        let stream = Cancellable::new(Fused::new(stream.compat()), link);
        let gone = CancellationToken::new();
        let inner: Box<dyn Duplex> = if is_framed {
            Box::new(Framed::new(stream, gone.clone()))
        } else {
            Box::new(stream)
        };

        Self {
            inner,
            gone,
            _permit: Some(permit),
        }
    }

    /// Returns a token that is cancelled once the stream was read to EOF and the peer has dropped it. EOF alone could
    /// also be a half-close.
    pub fn gone(&self) -> CancellationToken {
        self.gone.clone()
    }
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").finish_non_exhaustive()
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A stream that fails once a token is cancelled. Data that has arrived by then can still be read.
#[derive(Debug)]
struct Cancellable<S> {
    inner: S,
    ended: Cancellation,
    activity: Arc<Activity>,
    /// True if the last read found no data.
    was_empty: bool,
}

/// One future for each half of the stream, as two tasks may poll the halves and a future wakes only one of them.
#[derive(Debug)]
struct Cancellation {
    reader: Pin<Box<WaitForCancellationFutureOwned>>,
    writer: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<S> Cancellable<S> {
    fn new(inner: S, LinkTie { ended, activity }: LinkTie) -> Self {
        let ended = Cancellation {
            reader: Box::pin(ended.clone().cancelled_owned()),
            writer: Box::pin(ended.cancelled_owned()),
        };
        Self {
            inner,
            ended,
            activity,
            was_empty: false,
        }
    }

    /// Turns a pending operation into an error once the link has ended.
    fn fail_if_cancelled<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        side: fn(&mut Cancellation) -> &mut Pin<Box<WaitForCancellationFutureOwned>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() && side(&mut self.ended).as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the link to the node was closed",
            )));
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Cancellable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buffer);

        // A slow reader finds buffered data long after the peer has died, so only data that was waited for counts.
        let was_waiting = std::mem::replace(&mut self.was_empty, polled.is_pending());
        if was_waiting && buffer.filled().len() > before {
            self.activity.record();
        }

        self.fail_if_cancelled(polled, |ended| &mut ended.reader, cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Cancellable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Checked first, as a draining connection would still accept the bytes.
        match self.fail_if_cancelled(Poll::Pending, |ended| &mut ended.writer, cx) {
            Poll::Pending => Pin::new(&mut self.inner).poll_write(cx, bytes),
            failed @ Poll::Ready(_) => failed,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_flush(cx);
        self.fail_if_cancelled(polled, |ended| &mut ended.writer, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_shutdown(cx);
        self.fail_if_cancelled(polled, |ended| &mut ended.writer, cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    const WAIT: Duration = Duration::from_secs(20);

    /// Returns a stream that is full, as its other end is not read, with that other end.
    async fn full() -> (
        Cancellable<tokio::io::DuplexStream>,
        tokio::io::DuplexStream,
        CancellationToken,
    ) {
        let (near, mut far) = tokio::io::duplex(4);
        far.write_all(b"left").await.unwrap();
        let token = CancellationToken::new();
        let mut stream = Cancellable::new(
            near,
            LinkTie {
                ended: token.clone(),
                activity: Arc::default(),
            },
        );
        stream.write_all(b"full").await.unwrap();
        (stream, far, token)
    }

    #[tokio::test]
    async fn both_halves_of_a_stream_break_with_its_link() {
        let (stream, _far, token) = full().await;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut read = [0; 4];
        reader.read_exact(&mut read).await.unwrap();
        let reading = tokio::spawn(async move { reader.read_u8().await });
        let writing = tokio::spawn(async move { writer.write_all(b"more").await });
        // Both tasks have to be waiting when the link ends, as the test is about waking them.
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        assert!(!reading.is_finished() && !writing.is_finished());
        token.cancel();
        let broken = io::ErrorKind::ConnectionAborted;
        assert_eq!(
            timeout(WAIT, reading)
                .await
                .unwrap()
                .unwrap()
                .unwrap_err()
                .kind(),
            broken
        );
        assert_eq!(
            timeout(WAIT, writing)
                .await
                .unwrap()
                .unwrap()
                .unwrap_err()
                .kind(),
            broken
        );
    }

    #[tokio::test]
    async fn bytes_that_have_arrived_are_read_before_a_stream_breaks() {
        let (mut stream, _far, token) = full().await;
        token.cancel();
        let mut read = [0; 4];
        timeout(WAIT, stream.read_exact(&mut read))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(&read, b"left");
        assert_eq!(
            stream.read_u8().await.unwrap_err().kind(),
            io::ErrorKind::ConnectionAborted
        );
    }
}

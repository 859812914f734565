//! Decides when the frames that Yamux writes through Noise go to the socket. The protocol does not change.
//!
//! Yamux flushes after each frame of at most 16 KiB, which would cost a system call and a TCP segment each. Consecutive
//! frames are therefore sent as one batch.
//!
//! Yamux also keeps writing while its flush is pending, and Noise would then buffer 256 KiB. On a narrow link that is
//! seconds of data, which no other stream can overtake. No data is therefore accepted while a batch waits for the
//! socket, and a narrow link gets its frames one by one.

use std::io;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};

/// Size at which a batch accepts no further frame.
const FULL_BATCH_BYTES: usize = 64 << 10;

/// A link is narrow if a batch has waited this long for the socket.
const NARROW_WAIT: Duration = Duration::from_millis(20);

/// How long the link then counts as narrow.
const NARROW_PERIOD: Duration = Duration::from_secs(1);

/// A multiplexer's upgrade that wraps its connection in [`Batched`].
#[derive(Clone)]
pub(super) struct WithBatching<U>(pub(super) U);

/// A connection whose flush first lets the writer add to the batch, and that accepts no data while it sends one.
pub(super) struct Batched<C> {
    inner: C,
    batch: Batch,
}

/// What has been written since the last complete flush.
#[derive(Debug, Default)]
struct Batch {
    bytes: usize,
    /// True if something was written after the last attempt to flush.
    has_grown: bool,
    /// When sending the batch first blocked on the socket.
    blocked_since: Option<Instant>,
    narrow_until: Option<Instant>,
}

impl Batch {
    fn on_written(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.has_grown = true;
    }

    /// Returns true if this attempt to flush is deferred. The next one is not, unless more is written before it.
    fn defer_flush(&mut self, now: Instant) -> bool {
        let has_grown = mem::take(&mut self.has_grown);
        let is_narrow = self.narrow_until.is_some_and(|until| now < until);
        has_grown && !is_narrow && self.bytes < FULL_BATCH_BYTES
    }

    fn on_blocked(&mut self, now: Instant) {
        self.blocked_since.get_or_insert(now);
    }

    fn on_sent(&mut self, now: Instant) {
        self.bytes = 0;
        if let Some(since) = self.blocked_since.take()
            && now - since >= NARROW_WAIT
        {
            self.narrow_until = Some(now + NARROW_PERIOD);
        }
    }
}

impl<C> Batched<C> {
    fn new(inner: C) -> Self {
        Self {
            inner,
            batch: Batch::default(),
        }
    }
}

impl<U: UpgradeInfo> UpgradeInfo for WithBatching<U> {
    type Info = U::Info;
    type InfoIter = U::InfoIter;

    fn protocol_info(&self) -> U::InfoIter {
        self.0.protocol_info()
    }
}

impl<C, U: InboundConnectionUpgrade<Batched<C>>> InboundConnectionUpgrade<C> for WithBatching<U> {
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_inbound(self, inner: C, info: U::Info) -> U::Future {
        self.0.upgrade_inbound(Batched::new(inner), info)
    }
}

impl<C, U: OutboundConnectionUpgrade<Batched<C>>> OutboundConnectionUpgrade<C> for WithBatching<U> {
    type Output = U::Output;
    type Error = U::Error;
    type Future = U::Future;

    fn upgrade_outbound(self, inner: C, info: U::Info) -> U::Future {
        self.0.upgrade_outbound(Batched::new(inner), info)
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for Batched<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for Batched<C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.batch.blocked_since.is_some() {
            ready!(self.as_mut().poll_flush(cx))?;
        }

        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        self.batch.on_written(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let now = Instant::now();
        if self.batch.defer_flush(now) {
            // No timer is involved: the task runs again as soon as the others on its thread have had their turn.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        match flushed {
            Poll::Pending => self.batch.on_blocked(now),
            Poll::Ready(_) => self.batch.on_sent(now),
        }
        flushed
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::io::BufWriter;
    use futures::{AsyncWriteExt, FutureExt};
    use tokio::io::AsyncReadExt;
    use tokio_util::compat::TokioAsyncReadCompatExt;

    use super::*;

    const FRAME: [u8; 16 << 10] = [7; 16 << 10];

    /// Returns a connection that, like Noise, sends nothing before it is flushed.
    fn connection() -> Batched<BufWriter<Vec<u8>>> {
        Batched::new(BufWriter::with_capacity(256 << 10, Vec::new()))
    }

    #[tokio::test]
    async fn a_lone_frame_is_sent_without_waiting_for_another() {
        let mut connection = connection();
        connection.write_all(b"ping").await.unwrap();
        connection.flush().await.unwrap();
        assert_eq!(connection.inner.get_ref(), b"ping");
    }

    #[tokio::test]
    async fn a_writer_that_never_pauses_sends_full_batches() {
        let mut connection = connection();
        let mut sent_frames = Vec::new();
        for _ in 0..9 {
            connection.write_all(&FRAME).await.unwrap();
            connection.flush().now_or_never().transpose().unwrap();
            sent_frames.push(connection.inner.get_ref().len() / FRAME.len());
        }
        assert_eq!(sent_frames, [0, 0, 0, 4, 4, 4, 4, 8, 8]);
    }

    #[tokio::test]
    async fn nothing_is_taken_while_a_batch_waits_for_the_socket() {
        let (socket, mut far) = tokio::io::duplex(FRAME.len() / 2);
        let mut connection = Batched::new(BufWriter::with_capacity(256 << 10, socket.compat()));
        connection.write_all(&FRAME).await.unwrap();
        for _ in 0..2 {
            assert!(connection.flush().now_or_never().is_none());
        }
        assert!(connection.write(b"more").now_or_never().is_none());

        far.read_exact(&mut [0; FRAME.len() / 2]).await.unwrap();
        assert_eq!(connection.write(b"more").await.unwrap(), 4);
    }

    #[test]
    fn after_a_long_wait_frames_are_sent_one_by_one_for_a_while() {
        for (wait, later, is_batched) in [
            (NARROW_WAIT / 2, Duration::ZERO, true),
            (NARROW_WAIT, Duration::ZERO, false),
            (NARROW_PERIOD * 2, NARROW_PERIOD / 2, false),
            (NARROW_WAIT, NARROW_PERIOD, true),
        ] {
            let start = Instant::now();
            let mut batch = Batch::default();
            batch.on_blocked(start);
            batch.on_blocked(start + wait);
            batch.on_sent(start + wait);

            batch.on_written(FRAME.len());
            let is_put_off = batch.defer_flush(start + wait + later);
            assert_eq!(is_put_off, is_batched, "{wait:?}, {later:?}");
        }
    }
}

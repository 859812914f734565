//! Bounds the memory of a download or an upload whose receiver reads slowly or has paused.
//!
//! hyper fills several large buffers before it waits for a receiver. Here a body moves one small chunk at a time, until
//! it has proved to be long and those buffers have been charged to its site's share of the budget.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use crate::budget::{Grant, Share};
use crate::config::BUFFER_BYTES_MAX;
use crate::stream::Stream;

/// The size of a small chunk. One byte more would fill hyper's buffer, which then doubles.
const CHUNK_BYTES: usize = (16 << 10) - 1;

/// The capacity of one body's large buffers, and the body length at which they are requested.
const BULK_BYTES: usize = 4 * BUFFER_BYTES_MAX;

/// Paces the body that is read from one connection.
pub(crate) struct Pacer {
    /// Tells the connection's [`PacedStream`] that it may read large chunks.
    is_bulk: Arc<AtomicBool>,
    grant: Option<Grant>,
    /// Completes when the last chunk has been written.
    written: Option<oneshot::Receiver<()>>,
}

/// A chunk that signals its `Pacer` when hyper drops it, which happens once it has been written.
struct Chunk {
    data: Bytes,
    _written: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Pacer {
    pub(crate) fn new(is_bulk: Arc<AtomicBool>) -> Self {
        Self {
            is_bulk,
            grant: None,
            written: None,
        }
    }

    /// Waits until the next chunk may be read.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(written) = &mut self.written {
            // Nothing is ever sent: the drop is the signal.
            let _ = ready!(written.poll_unpin(cx));
            self.written = None;
        }
        Poll::Ready(())
    }

    /// Records a chunk. `sent_bytes` is the length of the body so far, including this chunk.
    pub(crate) fn track(&mut self, data: &mut Bytes, sent_bytes: u64, buffers: &Arc<Share>) {
        // No pacing is needed once large buffers have been granted, or while the body is shorter than one chunk.
        if self.grant.is_some() || sent_bytes < CHUNK_BYTES as u64 || data.is_empty() {
            return;
        }
        if sent_bytes >= BULK_BYTES as u64 {
            self.grant = buffers.take(BULK_BYTES);
            self.is_bulk.store(self.grant.is_some(), Relaxed);
        }

        let (sender, written) = oneshot::channel();
        self.written = Some(written);
        *data = Bytes::from_owner(Chunk {
            data: std::mem::take(data),
            _written: sender,
        });
    }

    /// Prepares for the next body.
    pub(crate) fn reset(&mut self) {
        self.is_bulk.store(false, Relaxed);
        self.grant = None;
        self.written = None;
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        self.reset();
    }
}

/// A stream that reads small chunks, unless its [`Pacer`] allows large ones.
pub(crate) struct PacedStream<S> {
    stream: S,
    is_bulk: Arc<AtomicBool>,
}

impl<S> PacedStream<S> {
    pub(crate) fn new(stream: S, is_bulk: Arc<AtomicBool>) -> Self {
        Self { stream, is_bulk }
    }
}

impl<S: Stream> AsyncRead for PacedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() <= CHUNK_BYTES || self.is_bulk.load(Relaxed) {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }

        let mut chunk = ReadBuf::new(buffer.initialize_unfilled_to(CHUNK_BYTES));
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut chunk))?;
        let length = chunk.filled().len();
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for PacedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

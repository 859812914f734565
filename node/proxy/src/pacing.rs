//! Bounds the memory of a response whose client reads slowly, or has paused.
//!
//! hyper fills several large buffers before it waits for a client. Here a response moves one small chunk at a time,
//! until it has proved long and its site's share of the budget has paid for those buffers.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::oneshot;

use crate::budget::{Grant, Share};
use crate::config::BUFFER_BYTES_MAX;

/// The size of a small chunk. One byte more would fill hyper's buffer, which then doubles.
pub(crate) const CHUNK_BYTES: usize = (16 << 10) - 1;

/// What the large buffers of one response can hold, and the length from which it asks for them.
const BULK_BYTES: usize = 4 * BUFFER_BYTES_MAX;

/// The pace of the response on one connection to a backend.
#[derive(Default)]
pub(crate) struct Pacer {
    /// Tells the connection's stream that it may read large chunks.
    pub(crate) is_bulk: Arc<AtomicBool>,
    grant: Option<Grant>,
    /// Ends when the last chunk has been written.
    written: Option<oneshot::Receiver<()>>,
}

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
    /// Waits until the next chunk may be read.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(written) = &mut self.written {
            // Nothing is ever sent: the drop is the signal.
            let _ = ready!(written.poll_unpin(cx));
            self.written = None;
        }
        Poll::Ready(())
    }

    /// Takes note of a chunk with which the response has `sent_bytes`.
    pub(crate) fn track(&mut self, data: &mut Bytes, sent_bytes: u64, buffers: &Arc<Share>) {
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

    /// Prepares for the next response.
    pub(crate) fn reset(&mut self) {
        self.is_bulk.store(false, Relaxed);
        self.grant = None;
        self.written = None;
    }
}

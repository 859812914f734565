//! A trunk: many tunnels from an ingress node to one other node, multiplexed on one stream of their link.
//!
//! One stream per tunnel would not scale: Yamux allows 4,000 on a connection, and lets the sender of each fill 256 KiB
//! at the receiver. Here a [`Channel`] has a large window only while the buffer budget allows it. HTTP/2 could not
//! replace this, as `h2` has one window size for all streams.
//!
//! [`state`] and [`window`] implement the flow control, and [`frame`] the wire format. This module does the I/O.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use parking_lot::Mutex;
use shoal_proxy::Share;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::sync::CancellationToken;
use tracing::debug;

mod frame;
mod state;
mod window;

use frame::{Codec, DATA_BYTES_MAX, Frame};
use state::State;

/// Time without data after which a channel counts as idle.
const IDLE_AFTER: Duration = Duration::from_millis(500);

/// The near end of a trunk, which opens its channels. The trunk ends with the last of them.
pub(super) struct Trunk(Arc<Mutex<State>>);

/// A byte stream in a trunk. Dropping it resets the other end, which can still read what was sent before.
pub(super) struct Channel {
    state: Arc<Mutex<State>>,
    id: u32,
}

impl Trunk {
    /// Starts a trunk on the current runtime, and returns it with its first channel.
    pub(super) fn start(
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        buffers: &Arc<Share>,
    ) -> (Self, Channel) {
        let trunk = Self(Arc::default());
        let first = trunk.open(buffers).expect("a new trunk is not full");

        let state = trunk.0.clone();
        tokio::spawn(async move {
            // Only this end opens channels, so an `Open` frame from the other end is a protocol error.
            drive(stream, &state, |_| Err(io::ErrorKind::InvalidData.into())).await
        });
        (trunk, first)
    }

    /// Opens a channel whose window growth is charged to `buffers`; `None` if the trunk has ended or is full.
    pub(super) fn open(&self, buffers: &Arc<Share>) -> Option<Channel> {
        let id = self.0.lock().open(buffers)?;
        Some(Channel {
            state: self.0.clone(),
            id,
        })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.lock().has_ended()
    }
}

/// Serves the far end of a trunk until it ends, and passes each new channel to `accept`.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite,
    buffers: Arc<Share>,
    accept: impl Fn(Channel),
) {
    let state = Arc::<Mutex<State>>::default();
    drive(stream, &state, |id| {
        state.lock().accept(id, &buffers)?;
        accept(Channel {
            state: state.clone(),
            id,
        });
        Ok(())
    })
    .await;
}

/// Moves frames in both directions. Reading never waits for a channel, since each can buffer its whole window.
async fn drive(
    stream: impl AsyncRead + AsyncWrite,
    state: &Mutex<State>,
    on_open: impl Fn(u32) -> io::Result<()>,
) {
    let (reader, writer) = tokio::io::split(stream);
    let read = async {
        let mut frames = FramedRead::with_capacity(reader, Codec, 2 * DATA_BYTES_MAX);
        while let Some(frame) = frames.next().await {
            match frame? {
                (id, Frame::Open) => on_open(id)?,
                (id, frame) => state.lock().receive(id, frame)?,
            }
            // Decoding buffered frames never yields by itself, and the channels' readers need a turn too.
            tokio::task::coop::consume_budget().await;
        }
        io::Result::Ok(())
    };

    let write = async {
        let mut frames = FramedWrite::new(writer, Codec);
        frames.set_backpressure_boundary(DATA_BYTES_MAX);
        while let Some(frame) = poll_fn(|cx| state.lock().poll_outgoing(cx)).await {
            frames.feed(frame).await?;
            // Flushing only when nothing else is queued passes the frames of many channels to the link in one batch.
            if !state.lock().has_outgoing() {
                frames.flush().await?;
            }
        }
        frames.close().await
    };

    let result = tokio::select! {
        biased;
        result = read => result,
        result = write => result,
        never = reclaim_idle(state) => match never {},
    };

    state.lock().end();
    if let Err(error) = result {
        debug!(%error, "a trunk failed");
    }
}

async fn reclaim_idle(state: &Mutex<State>) -> ! {
    loop {
        tokio::time::sleep(IDLE_AFTER).await;
        state.lock().reclaim_idle();
    }
}

impl Channel {
    /// Returns a token that is cancelled once the other end is gone, and all that it sent has been read.
    pub(super) fn gone(&self) -> CancellationToken {
        self.state.lock().gone(self.id)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.state.lock().close(self.id);
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.lock().poll_read(self.id, cx, buffer)
    }
}

impl AsyncWrite for Channel {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.state.lock().poll_write(self.id, cx, bytes)
    }

    /// Does nothing: written data is always sent, even after the channel is dropped.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.lock().finish(self.id);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;

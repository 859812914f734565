//! Length-prefixed framing on a Yamux stream, which distinguishes a half-close from a reset.
//!
//! Yamux 0.14 sends no reset for a stream that is dropped after a half-close, so the peer would wait forever. It also
//! reports a reset as an ordinary EOF, so a truncated stream would look complete. Here the half-close is a frame and
//! Yamux's own is never used: every drop is a reset, and EOF without that frame is an error.
//!
//! A frame is a two-byte length, big-endian, followed by that many bytes. Length 0 is the half-close.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, ReadHalf, WriteHalf};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const HEADER_BYTES: usize = 2;

/// Upper bound on the bytes in a frame. With its header, it fits into one Yamux frame.
const BODY_BYTES_MAX: usize = 16 * 1024 - HEADER_BYTES;

/// A framed stream. It has no buffer, so it holds no memory while it waits.
pub(super) struct Framed<S> {
    /// `None` after the other end's half-close.
    reader: Option<ReadHalf<S>>,
    incoming: Frame,
    writer: WriteHalf<S>,
    outgoing: Frame,
    is_shut_down: bool,
    gone: CancellationToken,
    /// Waits for the reset that follows the other end's half-close.
    watcher: Option<AbortOnDropHandle<()>>,
}

/// The progress of a frame in one direction.
#[derive(Default)]
struct Frame {
    header: [u8; HEADER_BYTES],
    /// Header bytes that remain to be transferred.
    header_left: usize,
    /// Body bytes that remain to be transferred.
    body_left: usize,
}

impl Frame {
    fn new(body_bytes: usize) -> Self {
        let length = u16::try_from(body_bytes).expect("no body is longer than BODY_BYTES_MAX");
        Self {
            header: length.to_be_bytes(),
            header_left: HEADER_BYTES,
            body_left: body_bytes,
        }
    }

    fn rest_of_header(&mut self) -> &mut [u8] {
        &mut self.header[HEADER_BYTES - self.header_left..]
    }
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Framed<S> {
    /// Wraps a stream. `gone` is cancelled once reading shows that the other end has dropped it.
    pub(super) fn new(stream: S, gone: CancellationToken) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: Some(reader),
            incoming: Frame::new(0),
            writer,
            outgoing: Frame::default(),
            is_shut_down: false,
            gone,
            watcher: None,
        }
    }

    fn poll_frames(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(reader) = &mut self.reader else {
            return Poll::Ready(Ok(()));
        };
        if buffer.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }

        let frame = &mut self.incoming;
        while frame.header_left > 0 {
            frame.header_left -= ready!(poll_read_some(reader, cx, frame.rest_of_header()))?;
            frame.body_left = u16::from_be_bytes(frame.header).into();
        }
        if frame.body_left == 0 {
            self.watch_for_reset();
            return Poll::Ready(Ok(()));
        }

        let unfilled = buffer.initialize_unfilled_to(frame.body_left.min(buffer.remaining()));
        let count = ready!(poll_read_some(reader, cx, unfilled))?;
        buffer.advance(count);
        frame.body_left -= count;
        if frame.body_left == 0 {
            *frame = Frame::new(0);
        }
        Poll::Ready(Ok(()))
    }

    /// Keeps reading in the background after the half-close, to detect a reset.
    fn watch_for_reset(&mut self) {
        let Some(mut reader) = self.reader.take() else {
            return;
        };

        let gone = self.gone.clone();
        self.watcher = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            // Nothing may follow a half-close, so any result is the end.
            let _ = reader.read_u8().await;
            gone.cancel();
        })));
    }
}

/// Reads at least one byte.
fn poll_read_some(
    reader: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    unfilled: &mut [u8],
) -> Poll<io::Result<usize>> {
    let mut unfilled = ReadBuf::new(unfilled);
    ready!(Pin::new(reader).poll_read(cx, &mut unfilled))?;
    Poll::Ready(match unfilled.filled().len() {
        0 => Err(io::Error::new(
            io::ErrorKind::ConnectionReset,
            "the other node has dropped the stream",
        )),
        count => Ok(count),
    })
}

/// Writes at least one byte.
fn poll_write_some(
    writer: &mut (impl AsyncWrite + Unpin),
    cx: &mut Context<'_>,
    bytes: &[u8],
) -> Poll<io::Result<usize>> {
    Poll::Ready(match ready!(Pin::new(writer).poll_write(cx, bytes))? {
        0 => Err(io::ErrorKind::WriteZero.into()),
        count => Ok(count),
    })
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> AsyncRead for Framed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        // Reads all frames that have arrived, so that the caller needs few system calls for a large transfer.
        loop {
            let polled = self.poll_frames(cx, buffer);
            match polled {
                Poll::Ready(Ok(())) if self.reader.is_some() && buffer.remaining() > 0 => {}
                // Return the data first. The next call reports any error again.
                _ if buffer.filled().len() > start => return Poll::Ready(Ok(())),
                Poll::Ready(Err(_)) => {
                    self.gone.cancel();
                    return polled;
                }
                Poll::Ready(Ok(())) | Poll::Pending => return polled,
            }
        }
    }
}

impl<S: AsyncWrite> AsyncWrite for Framed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self {
            writer,
            outgoing,
            is_shut_down,
            ..
        } = &mut *self;
        if *is_shut_down {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }

        if outgoing.body_left == 0 {
            let body = &bytes[..bytes.len().min(BODY_BYTES_MAX)];
            let mut frame = Frame::new(body.len());
            let count = ready!(poll_write_some(writer, cx, &[&frame.header, body].concat()))?;
            let body_written = count.saturating_sub(HEADER_BYTES);
            frame.header_left -= count - body_written;
            frame.body_left -= body_written;
            *outgoing = frame;
            if body_written > 0 {
                return Poll::Ready(Ok(body_written));
            }
        }

        while outgoing.header_left > 0 {
            outgoing.header_left -= ready!(poll_write_some(writer, cx, outgoing.rest_of_header()))?;
        }
        let body = &bytes[..bytes.len().min(outgoing.body_left)];
        let count = ready!(poll_write_some(writer, cx, body))?;
        outgoing.body_left -= count;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self {
            writer,
            outgoing,
            is_shut_down,
            ..
        } = &mut *self;
        if outgoing.body_left > 0 {
            return Poll::Ready(Err(io::Error::other(
                "a write to the stream was not finished",
            )));
        }

        if !std::mem::replace(is_shut_down, true) {
            *outgoing = Frame::new(0);
        }
        while outgoing.header_left > 0 {
            outgoing.header_left -= ready!(poll_write_some(writer, cx, outgoing.rest_of_header()))?;
        }
        Pin::new(writer).poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn bytes_arrive_whole_wherever_a_frame_is_cut() {
        let sent: Vec<u8> = (0..40_000u32).map(|place| (place % 251) as u8).collect();
        for window in [1, 2, 3, 1000, 1 << 20] {
            let (near, far) = tokio::io::duplex(window);
            let mut near = Framed::new(near, CancellationToken::new());
            let mut far = Framed::new(far, CancellationToken::new());
            let mut got = Vec::new();
            let write = async { near.write_all(&sent).await.and(near.shutdown().await) };
            tokio::try_join!(write, far.read_to_end(&mut got)).unwrap();
            assert!(got == sent, "window of {window}");
        }
    }
}

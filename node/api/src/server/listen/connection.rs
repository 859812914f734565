//! A client's connection, with hangup detection.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::Shutdown;
use shoal_semaphore::Permit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::server::caller::{Caller, QuotaKey};

/// Interval at which an idle client is checked for having closed its connection.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The operations of tokio's sockets that need only a shared reference.
pub trait Stream: AsFd + Send + Sync + 'static {
    /// Resolves when the socket has data to read.
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Resolves when the socket accepts data.
    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Reads the available bytes without waiting.
    fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize>;
    /// Writes as many bytes as the socket accepts without waiting.
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize>;
    /// Writes as many bytes of several buffers as the socket accepts without waiting.
    fn try_write_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize>;
}

macro_rules! stream {
    ($stream:ty) => {
        impl Stream for $stream {
            fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                self.poll_read_ready(context)
            }
            fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                self.poll_write_ready(context)
            }
            fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
                self.try_read(buffer)
            }
            fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
                self.try_write(bytes)
            }
            fn try_write_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
                self.try_write_vectored(parts)
            }
        }
    };
}

stream!(UnixStream);
stream!(TcpStream);

/// A connection that holds a permit of the connection limit until it closes.
pub struct Connection<S> {
    stream: Arc<S>,
    /// The client, without the name in its certificate.
    pub(super) caller: Caller,
    _permit: Permit<QuotaKey>,
}

impl<S: Stream> Connection<S> {
    /// Wraps an accepted connection.
    pub(super) fn new(stream: S, caller: Caller, permit: Permit<QuotaKey>) -> Self {
        Self {
            stream: Arc::new(stream),
            caller,
            _permit: permit,
        }
    }

    /// Returns a handle that detects when the client closes the connection.
    pub(super) fn hangup(&self) -> Hangup {
        let stream: Arc<dyn AsFd + Send + Sync> = self.stream.clone();
        Hangup::Socket(Arc::downgrade(&stream))
    }

    /// Calls `write` whenever the socket is writable, until it no longer fails with `WouldBlock`.
    fn poll_write_with(
        &self,
        context: &mut Context<'_>,
        mut write: impl FnMut(&S) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            match write(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl<S> AsFd for Connection<S>
where
    S: Stream,
{
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl<S: Stream> AsyncRead for Connection<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(context))?;
            match self.stream.try_read(buffer.initialize_unfilled()) {
                Ok(count) => {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl<S: Stream> AsyncWrite for Connection<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(
            rustix::net::shutdown(self.stream.as_fd(), Shutdown::Write).map_err(io::Error::from),
        )
    }
}

/// Detects that a client has closed its connection. Reading cannot distinguish that from a half-close, with which a
/// client only ends its input.
#[derive(Clone)]
pub enum Hangup {
    /// Over TCP this is noticed late: only when the client's machine rejects data or keepalive probes.
    Socket(Weak<dyn AsFd + Send + Sync>),
    /// The client is another node, and the transport cancels this.
    Peer(CancellationToken),
}

impl Hangup {
    /// Returns once the client has closed both directions, or this end is closed.
    pub(crate) async fn closed(&self) {
        match self {
            Self::Socket(socket) => {
                while !is_closed(socket) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            Self::Peer(token) => token.cancelled().await,
        }
    }
}

fn is_closed(socket: &Weak<dyn AsFd + Send + Sync>) -> bool {
    let Some(stream) = socket.upgrade() else {
        return true;
    };

    // poll(2) reports `HUP` and `ERR` even if no events are requested.
    let mut fds = [PollFd::from_borrowed_fd(
        (*stream).as_fd(),
        PollFlags::empty(),
    )];
    let no_wait = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let polled = rustix::event::poll(&mut fds, Some(&no_wait));
    polled.is_ok() && fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

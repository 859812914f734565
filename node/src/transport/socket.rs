//! The TCP sockets below libp2p, which hides them once a connection is encrypted.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite};
use libp2p::tcp::tokio::TcpStream;
use parking_lot::Mutex;

/// The open sockets by their remote address, the oldest first. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Sockets(Arc<Mutex<BTreeMap<SocketAddr, Vec<RawFd>>>>);

/// A socket that is listed in [`Sockets`] until it is dropped.
pub(super) struct Socket {
    stream: TcpStream,
    remote: SocketAddr,
    sockets: Sockets,
}

impl Sockets {
    pub(super) fn register(self, stream: TcpStream) -> io::Result<Socket> {
        let remote = stream.0.peer_addr()?;
        self.0.lock().entry(remote).or_default().push(stream.0.as_raw_fd());
        Ok(Socket { stream, remote, sockets: self })
    }

    /// Returns the least round-trip time that the kernel has seen on the newest socket to an address. Source: Linux,
    /// `struct tcp_info`.
    pub(super) fn round_trip(&self, remote: SocketAddr) -> Option<Duration> {
        let sockets = self.0.lock();
        let socket = *sockets.get(&remote)?.last()?;
        // SAFETY: the structure consists of integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, and the lock keeps the socket open.
        let result = unsafe {
            libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
        };
        (result == 0 && info.tcpi_min_rtt != u32::MAX).then(|| Duration::from_micros(info.tcpi_min_rtt.into()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut sockets = self.sockets.0.lock();
        let listed = sockets.entry(self.remote).or_default();
        listed.retain(|socket| *socket != self.stream.0.as_raw_fd());
        if listed.is_empty() {
            sockets.remove(&self.remote);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

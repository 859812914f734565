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

/// Upper bound on the bytes that wait unsent in a socket. The rest waits in its stream, where a ping can overtake it.
const UNSENT_BYTES_MAX: libc::c_int = 32 << 10;

/// All flows between two nodes share one connection, which must not slow down for each lost packet as with CUBIC.
const CONGESTION_CONTROL: &str = "bbr";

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
    /// Sets the options of a new socket and lists it.
    pub(super) fn register(self, stream: TcpStream) -> io::Result<Socket> {
        let remote = stream.0.peer_addr()?;
        if let Err(error) = set_options(&stream) {
            tracing::debug!(%remote, %error, "failed to tune a socket; it keeps the system's defaults");
        }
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

fn set_options(stream: &TcpStream) -> io::Result<()> {
    let limit = std::ptr::from_ref(&UNSENT_BYTES_MAX).cast();
    let length = size_of_val(&UNSENT_BYTES_MAX) as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel reads `length` bytes of a constant.
    if unsafe { libc::setsockopt(stream.0.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, limit, length) } != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(rustix::net::sockopt::set_tcp_congestion(&stream.0, CONGESTION_CONTROL)?)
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

//! The TCP sockets below libp2p, which hides them once a connection is encrypted.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::{AsyncRead, AsyncWrite};
use libp2p::tcp::tokio::TcpStream;
use parking_lot::Mutex;
use rustix::net::SendFlags;
use shoal_control::membership::links::Segments;
use tokio::io::Interest;

use super::read_ahead::ReadAhead;

/// Upper bound on the bytes that wait unsent in a socket. The rest waits in its stream, where a ping can overtake it.
const UNSENT_BYTES_MAX: libc::c_int = 32 << 10;

/// All flows between two nodes share one connection, which must not slow down for each lost packet as with CUBIC.
const CONGESTION_CONTROL: &str = "bbr";

/// Size of a packet that every host has to accept (RFC 791). No limit is lower.
pub(super) const PACKET_BYTES_MIN: u16 = 576;

/// Space that selective acknowledgements may use in a TCP header (RFC 2018).
const SACK_BYTES_MAX: usize = 28;

/// The open sockets by their remote address, the oldest first. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Sockets(Arc<Mutex<BTreeMap<SocketAddr, Vec<Entry>>>>);

#[derive(Debug)]
struct Entry {
    descriptor: RawFd,
    local: IpAddr,
    opened: Instant,
    segment_bytes_max: Arc<AtomicUsize>,
}

/// What the kernel knows of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct SocketInfo {
    pub(super) local: IpAddr,
    pub(super) round_trip_min: Duration,
    /// The smoothed round-trip time, which includes delayed acknowledgements.
    pub(super) round_trip: Duration,
    pub(super) segments: Segments,
    /// True if data is unsent or unacknowledged. The next write arrives only after that data and its retransmissions.
    pub(super) has_backlog: bool,
    /// Time since the last acknowledgement; zero if no data waits for one.
    pub(super) ack_wait: Duration,
    /// The path MTU in bytes, as far as ICMP has reported it.
    pub(super) mtu: u32,
}

/// A socket that is registered in [`Sockets`] until it is dropped.
pub(super) struct Socket {
    stream: TcpStream,
    read_ahead: ReadAhead,
    remote: SocketAddr,
    sockets: Sockets,
    /// Upper bound on the data in one segment; 0 leaves it to the kernel.
    segment_bytes_max: Arc<AtomicUsize>,
}

impl Sockets {
    /// Sets the options of a new socket and registers it.
    pub(super) fn register(self, stream: TcpStream) -> io::Result<Socket> {
        let remote = stream.0.peer_addr()?;
        if let Err(error) = set_options(&stream) {
            tracing::debug!(%remote, %error, "failed to tune a socket; it keeps the system's defaults");
        }

        let segment_bytes_max = Arc::<AtomicUsize>::default();
        let entry = Entry {
            descriptor: stream.0.as_raw_fd(),
            local: stream.0.local_addr()?.ip(),
            opened: Instant::now(),
            segment_bytes_max: segment_bytes_max.clone(),
        };
        self.0.lock().entry(remote).or_default().push(entry);

        Ok(Socket {
            stream,
            read_ahead: ReadAhead::default(),
            remote,
            sockets: self,
            segment_bytes_max,
        })
    }

    /// Limits the IP packets of the sockets to `remote` that were already open at `open_at`.
    pub(super) fn limit_packets(&self, remote: SocketAddr, open_at: Instant, bytes: Option<u16>) {
        let segment_bytes = bytes.map_or(0, |bytes| {
            usize::from(bytes.max(PACKET_BYTES_MIN)) - header_bytes(remote) - SACK_BYTES_MAX
        });

        let sockets = self.0.lock();
        let Some(entries) = sockets.get(&remote) else {
            return;
        };
        for entry in entries.iter().filter(|entry| entry.opened <= open_at) {
            entry
                .segment_bytes_max
                .store(segment_bytes, Ordering::Relaxed);
        }
    }

    /// Describes the newest socket to `remote` that was already open at `open_at`. Source: Linux, `struct tcp_info`.
    pub(super) fn info(&self, remote: SocketAddr, open_at: Instant) -> Option<SocketInfo> {
        let sockets = self.0.lock();
        let entry = sockets
            .get(&remote)?
            .iter()
            .rfind(|entry| entry.opened <= open_at)?;

        let socket = entry.descriptor;
        // SAFETY: the structure consists of integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, and the lock keeps the socket open.
        let result = unsafe {
            libc::getsockopt(
                socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        if result != 0 || info.tcpi_min_rtt == u32::MAX {
            return None;
        }

        let has_backlog = info.tcpi_unacked != 0 || info.tcpi_notsent_bytes != 0;
        let ack_wait = if has_backlog {
            Duration::from_millis(info.tcpi_last_ack_recv.into())
        } else {
            Duration::ZERO
        };
        // Retransmissions that are still unanswered count as an outage so far, not as loss.
        let lost = info
            .tcpi_total_retrans
            .saturating_sub(info.tcpi_dsack_dups)
            .saturating_sub(info.tcpi_retransmits.into());

        Some(SocketInfo {
            local: entry.local,
            round_trip_min: Duration::from_micros(info.tcpi_min_rtt.into()),
            round_trip: Duration::from_micros(info.tcpi_rtt.into()),
            segments: Segments {
                sent: info.tcpi_data_segs_out,
                lost,
            },
            has_backlog,
            ack_wait,
            mtu: info.tcpi_pmtu,
        })
    }
}

/// Returns the size of the IP and TCP headers of a packet to an address, including the timestamp option.
pub(super) fn header_bytes(to: SocketAddr) -> usize {
    32 + if to.is_ipv4() { 20 } else { 40 }
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    let limit = std::ptr::from_ref(&UNSENT_BYTES_MAX).cast();
    let length = size_of_val(&UNSENT_BYTES_MAX) as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel reads `length` bytes of a constant.
    let result = unsafe {
        libc::setsockopt(
            stream.0.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            limit,
            length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }

    rustix::net::sockopt::set_tcp_congestion(&stream.0, CONGESTION_CONTROL)?;
    Ok(())
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut sockets = self.sockets.0.lock();
        let listed = sockets.entry(self.remote).or_default();
        listed.retain(|socket| socket.descriptor != self.stream.0.as_raw_fd());
        if listed.is_empty() {
            sockets.remove(&self.remote);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        this.read_ahead.poll_read(&mut this.stream.0, cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let segment = match self.segment_bytes_max.load(Ordering::Relaxed) {
            0 => return Pin::new(&mut self.stream).poll_write(cx, bytes),
            limit => &bytes[..bytes.len().min(limit)],
        };

        // TCP_MAXSEG has no effect on an open connection. Linux does not merge data across MSG_EOR.
        let stream = &self.stream.0;
        let flags = SendFlags::EOR | SendFlags::NOSIGNAL;
        loop {
            ready!(stream.poll_write_ready(cx))?;
            let sent = stream.try_io(Interest::WRITABLE, || {
                Ok(rustix::net::send(stream, segment, flags)?)
            });
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

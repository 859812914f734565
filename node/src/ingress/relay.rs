//! Relays bytes between two streams until both directions have ended.

use std::io;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::SocketType;
use rustix::net::sockopt::set_tcp_cork;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tracing::trace;

use super::target::{Target, Way};

/// Initial size of the buffer for one direction. Small, as there may be thousands of idle connections.
const BUFFER_MIN: usize = 8 * 1024;

/// Size up to which a buffer grows while reads fill it and writes do not block, so that bulk transfers need few system
/// calls. There is no other buffer, so a slow reader applies backpressure to its writer.
const BUFFER_MAX: usize = 256 * 1024;

/// Idle time after which the kernel probes whether the other end of a connection still exists.
pub(super) const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Interval between such probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of unanswered probes after which the connection is considered gone.
const KEEPALIVE_PROBES: u32 = 6;

/// Connects to a task, by IPv6 if it has a way for that and listens there.
pub(super) async fn dial(target: Target) -> io::Result<TcpStream> {
    if let Some(way) = target.ipv6 {
        match connect(way).await {
            Ok(stream) => return Ok(stream),
            Err(error) => trace!(%error, "failed to connect to a task by IPv6; using IPv4"),
        }
    }
    connect(target.ipv4).await
}

/// Connects to a task and sets the socket options.
///
/// A local task usually accepts during the `connect` call itself. The socket is therefore polled immediately, and most
/// connections need neither the runtime's reactor nor a timer.
async fn connect(way: Way) -> io::Result<TcpStream> {
    let socket = way.socket(SocketType::STREAM)?;
    set_socket_options(&socket);

    let is_connected = match rustix::net::connect(&socket, &way.address) {
        Ok(()) => true,
        Err(Errno::INPROGRESS) => is_writable(&socket),
        Err(error) => return Err(error.into()),
    };
    let stream = TcpStream::from_std(socket.into())?;
    if !is_connected {
        stream.writable().await?;
        if let Some(error) = stream.take_error()? {
            return Err(error);
        }
    }
    Ok(stream)
}

/// Returns true if a socket is writable now and has no error.
fn is_writable(socket: &impl AsFd) -> bool {
    let mut polled = [PollFd::new(socket, PollFlags::OUT)];
    let no_wait = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let result = rustix::event::poll(&mut polled, Some(&no_wait));
    result.is_ok() && polled[0].revents() == PollFlags::OUT
}

/// Disables Nagle's algorithm and enables keep-alive probes, which detect a vanished peer. Idle connections are kept.
/// Connections inherit these options from the socket that accepts them (Linux).
pub(super) fn set_socket_options(socket: &impl AsFd) {
    use rustix::net::sockopt;
    let result = sockopt::set_tcp_nodelay(socket, true)
        .and_then(|()| sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE))
        .and_then(|()| sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES))
        .and_then(|()| sockopt::set_socket_keepalive(socket, true));
    if let Err(error) = result {
        // The connection also works without these options.
        trace!(%error, "failed to set socket options");
    }
}

/// Relays between `client` and a task over TCP until both have ended, or until `evicted` completes. If one direction
/// fails, both connections are reset instead of closed normally.
pub(super) async fn relay_tcp(
    mut client: TcpStream,
    mut task: TcpStream,
    bytes: (impl Fn(u64), impl Fn(u64)),
    evicted: impl Future<Output = ()>,
) -> io::Result<()> {
    let result = {
        let (from_client, to_client) = client.split();
        let (from_task, to_task) = task.split();
        let has_ended = AtomicBool::new(false);

        let from_party = async {
            let (from_client, to_task) = copy(from_client, to_task, bytes.0, |_, _| {}).await?;
            end_direction(to_task, &has_ended).await?;
            Ok(from_client)
        };
        let to_party = async {
            let (_, to_client) = copy(from_task, to_client, bytes.1, cork_if_closed).await?;
            end_direction(to_client, &has_ended).await
        };
        join_directions(from_party, to_party, Party::Client, evicted).await
    };

    if result.is_err() {
        // The reset would discard a response that is still corked.
        let _ = set_tcp_cork(&client, false);
        reset(client);
        reset(task);
    }
    result
}

/// Half-closes the direction that ends first. The other one needs no shutdown, as both connections are closed right
/// after it.
async fn end_direction(mut writer: WriteHalf<'_>, has_ended: &AtomicBool) -> io::Result<()> {
    let is_last = has_ended.swap(true, Ordering::Relaxed);
    if is_last {
        return Ok(());
    }
    writer.shutdown().await
}

/// Holds back the last bytes of a task that has already closed, so that they share a packet with the FIN. On a short
/// connection that saves one packet, and one wake-up of the client.
fn cork_if_closed(from_task: &ReadHalf<'_>, to_client: &WriteHalf<'_>) {
    if let Some(Ok(ready)) = from_task.ready(Interest::READABLE).now_or_never()
        && ready.is_read_closed()
    {
        let _ = set_tcp_cork(to_client.as_ref(), true);
    }
}

/// The process at the other end of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Party {
    /// A client's reset ends the relay at once, even after a half-close.
    Client,
    /// A task's response is still forwarded if a reset follows it.
    Task,
}

/// Completes with the first of two futures.
pub(super) async fn either(first: impl Future<Output = ()>, second: impl Future<Output = ()>) {
    tokio::select! {
        () = first => {}
        () = second => {}
    }
}

/// Relays between a TCP connection and another kind of stream until both have ended, or until `evicted` completes.
/// The functions in `bytes` are called with the number of bytes from TCP to the stream, and in the other direction.
pub(super) async fn relay<S: AsyncRead + AsyncWrite + Unpin>(
    mut tcp: TcpStream,
    party: Party,
    stream: S,
    bytes: (impl Fn(u64), impl Fn(u64)),
    evicted: impl Future<Output = ()>,
) -> io::Result<()> {
    let result = {
        let (from_tcp, mut to_tcp) = tcp.split();
        let (from_stream, to_stream) = tokio::io::split(stream);
        // The kernel reports a reset only once, to the read or the write that comes first.
        let was_reset = AtomicBool::new(false);

        let from_party = async {
            let (from_tcp, mut to_stream) = copy(from_tcp, to_stream, bytes.0, |_, _| {}).await?;
            // If the write got the reset, this read saw a plain EOF, which must not be passed on as a clean end.
            if was_reset.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            to_stream.shutdown().await.map(|()| from_tcp)
        };
        let to_party = async {
            let sent = async {
                let (_, to_tcp) = copy(from_stream, &mut to_tcp, bytes.1, |_, _| {}).await?;
                to_tcp.shutdown().await
            };
            match sent.await {
                // A task may respond and close without reading everything. Its response is still in the socket.
                // `peer_addr` fails once that socket is disconnected, which tells its errors from those of the stream.
                Err(error) if party == Party::Task && to_tcp.peer_addr().is_err() => {
                    let is_reset = error.kind() == io::ErrorKind::ConnectionReset;
                    was_reset.store(is_reset, Ordering::Relaxed);
                    Ok(())
                }
                result => result,
            }
        };
        join_directions(from_party, to_party, party, evicted).await
    };

    if result.is_err() {
        reset(tcp);
    }
    result
}

/// Closes a connection with a reset, so that the other end notices the failure.
pub(super) fn reset(stream: TcpStream) {
    // If setting the option fails, the other end sees an ordinary close. There is no alternative.
    let _ = stream.set_zero_linger();
}

/// Waits for both directions. `from_party` returns the socket of `party` once it has read EOF there.
async fn join_directions<'a>(
    from_party: impl Future<Output = io::Result<ReadHalf<'a>>>,
    to_party: impl Future<Output = io::Result<()>>,
    party: Party,
    evicted: impl Future<Output = ()>,
) -> io::Result<()> {
    let relayed = async {
        let mut to_party = pin!(to_party);
        let mut from_party = pin!(from_party);
        let socket = tokio::select! {
            biased;
            socket = &mut from_party => socket?,
            ended = &mut to_party => {
                ended?;
                return from_party.await.map(drop);
            }
        };

        // A full close looks like a half-close until the client rejects data or a keep-alive probe.
        tokio::select! {
            biased;
            ended = to_party => ended,
            _ = socket.ready(Interest::ERROR), if party == Party::Client => Err(io::ErrorKind::ConnectionReset.into()),
        }
    };

    tokio::select! {
        biased;
        result = relayed => result,
        () = evicted => Err(io::Error::other("the connection was evicted, or its peer is gone")),
    }
}

/// Copies until the reader ends, and returns the reader and the writer. The caller has to shut the writer down; the
/// other direction may continue.
async fn copy<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    mut reader: R,
    mut writer: W,
    count: impl Fn(u64),
    before_write: impl Fn(&R, &W),
) -> io::Result<(R, W)> {
    let mut buffer = vec![0; BUFFER_MIN];
    loop {
        let read = reader.read(&mut buffer).await?;
        if read == 0 {
            return Ok((reader, writer));
        }

        before_write(&reader, &writer);
        // A write that has to wait means that the receiver is the bottleneck, so a larger buffer would not help.
        let keeps_up = {
            let mut write = pin!(writer.write_all(&buffer[..read]));
            match write.as_mut().now_or_never() {
                Some(result) => result.map(|()| true)?,
                None => write.await.map(|()| false)?,
            }
        };
        writer.flush().await?;
        count(read as u64);

        if keeps_up && read == buffer.len() && read < BUFFER_MAX {
            buffer.resize(read * 2, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_last_response_arrives_whether_the_task_closes_or_resets() {
        for close in [drop, reset] {
            let (mut client, client_side) = connected().await;
            let (mut task, task_side) = connected().await;
            task.write_all(b"goodbye").await.unwrap();
            close(task);

            let bytes = (|_| {}, |_| {});
            tokio::spawn(relay_tcp(client_side, task_side, bytes, pending()));

            let mut response = [0; 7];
            client.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"goodbye");
            assert_eq!(client.read(&mut response).await.unwrap_or(0), 0);
        }
    }

    async fn connected() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        (near.unwrap(), listener.accept().await.unwrap().0)
    }
}

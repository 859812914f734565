//! The handshake of a tunnel between two nodes. The near node, which has the client, requests a task and port. The far
//! node, which runs the task, replies whether it has connected.
//!
//! A tunnel counts as connected only once the far node has connected to the task. Until then the near node can try
//! another backend. Both messages are `protocol::codec` frames with a two-byte length prefix.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::TaskId;
use shoal_protocol::codec::{self, CodecError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::relay;
use super::target::Target;
use crate::connection_tracker::Connection;

/// Maximum size of a message in bytes. Longer ones are refused without reading them.
const MESSAGE_BYTES_MAX: usize = 64;

/// Timeout for the near node's request, after which the stream is dropped.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for connecting to the task, after which the near node gets [`Refusal::TimedOut`].
const TASK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The first message, from the near node. The address of the client follows in the same frame, if the task is to see
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Destination {
    task: TaskId,
    /// Port inside the container.
    port: u16,
}

/// What the near node asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) task: TaskId,
    /// Port inside the container.
    pub(super) port: u16,
    /// The address that the task is to see; `None` for that of the far node.
    pub(super) client: Option<IpAddr>,
}

/// The second message, from the far node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Connected,
    NotConnected(Refusal),
}

/// The reason why the far node did not connect a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// No such task runs on the node, or the task does not publish that port.
    #[error("no such task behind a published port")]
    NoSuchTask,
    /// The task is not listening on the port.
    #[error("the task refused the connection")]
    Refused,
    /// The task did not respond in time.
    #[error("the task did not respond in time")]
    TimedOut,
    /// The far node is at its tunnel limit.
    #[error("the node serves too many connections")]
    Busy,
}

/// A tunnel failed to connect, or failed later.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The far node did not connect. On the far node itself: the refusal that it sent.
    #[error("tunnel was not connected: {0}")]
    Refused(Refusal),
    /// The other node sent something that is not a tunnel message.
    #[error("malformed tunnel message")]
    Malformed(#[from] CodecError),
    /// The near node did not send its request in time.
    #[error("tunnel request did not arrive in time")]
    TimedOut,
    /// The stream or the connection to the task failed.
    #[error("tunnel I/O failed")]
    Io(#[from] io::Error),
}

/// Asks the far node to connect `stream` to a task. The stream is connected once this returns without an error.
/// The task sees the address of `client`, or without one that of its own node.
pub async fn request<S>(
    stream: &mut S,
    task: TaskId,
    port: u16,
    client: Option<IpAddr>,
) -> Result<(), TunnelError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let destination = Destination { task, port };
    match client {
        Some(client) => send(stream, &(destination, client)).await?,
        None => send(stream, &destination).await?,
    }

    match codec::decode_lenient(&receive(stream).await?)? {
        Reply::Connected => Ok(()),
        Reply::NotConnected(refusal) => Err(TunnelError::Refused(refusal)),
    }
}

/// Serves a tunnel on the far node until it ends, its task exits, or `gone` completes. `resolve` finds
/// a local task that publishes the container port, and counts a connection to it.
pub(super) async fn serve_tunnel<S>(
    mut stream: S,
    resolve: impl Fn(Request) -> Result<(Target, Connection), Refusal>,
    gone: impl Future<Output = ()>,
) -> Result<(), TunnelError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (target, connection) = match resolve(read_request(&mut stream).await?) {
        Ok(resolved) => resolved,
        Err(refusal) => return refuse(&mut stream, refusal).await,
    };

    let task = match timeout(TASK_CONNECT_TIMEOUT, relay::dial(target)).await {
        Err(_) => return refuse(&mut stream, Refusal::TimedOut).await,
        Ok(Err(_)) => return refuse(&mut stream, Refusal::Refused).await,
        Ok(Ok(task)) => task,
    };
    confirm(&mut stream).await?;

    // Nothing is counted here, as the near node counts the connection's bytes.
    let counters = (|_| {}, |_| {});
    let ended = relay::either(gone, connection.task_exited());
    relay::relay(task, relay::Party::Task, stream, counters, ended).await?;
    Ok(())
}

/// Reads the near node's request.
pub(super) async fn read_request<S: AsyncRead + Unpin>(
    stream: &mut S,
) -> Result<Request, TunnelError> {
    let frame = timeout(REQUEST_TIMEOUT, receive(stream))
        .await
        .map_err(|_| TunnelError::TimedOut)??;

    let Destination { task, port } = codec::decode_lenient(&frame)?;
    let with_client = codec::decode_lenient::<(Destination, IpAddr)>(&frame);
    let client = with_client.ok().map(|(_, client)| client);
    Ok(Request { task, port, client })
}

/// Tells the near node that the task was reached.
pub(super) async fn confirm<S: AsyncWrite + Unpin>(stream: &mut S) -> io::Result<()> {
    send(stream, &Reply::Connected).await
}

/// Refuses a tunnel because this node serves too many.
pub(super) async fn refuse_busy<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
) -> Result<(), TunnelError> {
    refuse(stream, Refusal::Busy).await
}

/// Sends a refusal to the near node. Always returns an error: the refusal itself, or the failure to send it.
pub(super) async fn refuse<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    refusal: Refusal,
) -> Result<(), TunnelError> {
    let reply = async {
        send(stream, &Reply::NotConnected(refusal)).await?;
        stream.shutdown().await
    };
    match timeout(REQUEST_TIMEOUT, reply).await {
        Ok(Ok(())) => Err(TunnelError::Refused(refusal)),
        Ok(Err(error)) => Err(TunnelError::Io(error)),
        Err(_) => Err(TunnelError::TimedOut),
    }
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, message: &impl Serialize) -> io::Result<()> {
    let frame = codec::encode(message).map_err(io::Error::other)?;
    let length = u16::try_from(frame.len()).map_err(io::Error::other)?;
    let mut bytes = length.to_be_bytes().to_vec();
    bytes.extend(frame);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Reads one frame.
async fn receive<S: AsyncRead + Unpin>(stream: &mut S) -> Result<Vec<u8>, TunnelError> {
    let length = usize::from(stream.read_u16().await?);
    if length > MESSAGE_BYTES_MAX {
        return Err(CodecError::TooLarge { bytes: length }.into());
    }
    let mut frame = vec![0; length];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn nowhere(_request: Request) -> Result<(Target, Connection), Refusal> {
        Err(Refusal::NoSuchTask)
    }

    #[tokio::test]
    async fn malformed_requests_for_tunnels_are_refused() {
        for (bytes, want) in [
            (&[0xff, 0xff, 1, 2][..], "larger than"),
            (&[0, 0][..], "empty"),
            (&[0, 2, 9, 9][..], "version 9"),
            (&[0, 3, 1, 0, 0][..], "malformed"),
        ] {
            let (mut near, far) = tokio::io::duplex(64);
            near.write_all(bytes).await.unwrap();
            let error = serve_tunnel(far, nowhere, std::future::pending())
                .await
                .unwrap_err();
            let source = std::error::Error::source(&error)
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(source.contains(want), "{bytes:?}: {error}: {source}");
        }
    }

    #[tokio::test]
    async fn a_request_carries_its_client_after_what_version_0_7_reads() {
        let (task, port) = (TaskId(u128::MAX), u16::MAX);
        for client in [None, "203.0.113.9".parse().ok(), "2001:db8::9".parse().ok()] {
            let (mut near, mut far) = tokio::io::duplex(256);
            for _ in 0..2 {
                confirm(&mut far).await.unwrap();
                request(&mut near, task, port, client).await.unwrap();
            }

            let read = read_request(&mut far).await.unwrap();
            assert_eq!(read, Request { task, port, client });
            let read = codec::decode_lenient(&receive(&mut far).await.unwrap());
            assert_eq!(read.ok(), Some(Destination { task, port }));
        }
    }

    #[tokio::test]
    async fn a_silent_stream_is_dropped() {
        let (_near, far) = tokio::io::duplex(64);
        assert_matches!(
            serve_tunnel(far, nowhere, std::future::pending()).await,
            Err(TunnelError::TimedOut)
        );
    }
}

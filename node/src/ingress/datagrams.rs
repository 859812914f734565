//! Sends UDP datagrams to and from a task: over a socket on the task's node, and over a tunnel stream from other nodes.
//!
//! A stream starts like a tunnel, with a request for a task and port, and the response. After that, each datagram is
//! prefixed with its length in two bytes, big-endian. A stream carries one flow. It ends when the near node ends the
//! flow, or when the task turns out not to be listening, as UDP has no other way to report that.

use std::cell::RefCell;
use std::io;

use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use rustix::net::{RecvFlags, SendFlags, SocketType};
use shoal_protocol::codec::CodecError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UdpSocket;

use super::target::Target;
use super::tunnel::{self, Refusal, Request, TunnelError};

/// Maximum size of a UDP datagram over IPv4, in bytes (RFC 768, RFC 791). A longer one on a stream is an error.
pub(super) const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Size of the length before each datagram on a stream.
const LENGTH_BYTES: usize = 2;

thread_local! {
    /// Buffer for receiving datagrams. Their length is not known in advance, and thousands of flows cannot have a large
    /// buffer each.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; usize::from(u16::MAX)]);
}

/// Returns a socket that sends to a task and receives only from it.
pub(super) fn connect(task: Target) -> io::Result<UdpSocket> {
    let socket = task.ipv4.socket(SocketType::DGRAM)?;
    if task.ipv4.address.is_ipv4() {
        // The task's network may have a smaller MTU than the client's. Its router then has to fragment.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    }
    rustix::net::connect(&socket, &task.ipv4.address)?;
    UdpSocket::from_std(socket.into())
}

/// Sends a datagram to a task. Returns false if the kernel dropped it. An error means that the task is not listening,
/// which the kernel learns from earlier datagrams.
pub(super) fn send(socket: &UdpSocket, datagram: &[u8]) -> io::Result<bool> {
    // tokio's `try_send` sends nothing on a socket that the runtime has not polled yet.
    match rustix::net::send(socket, datagram, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
        Ok(_) => Ok(true),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::NOBUFS | rustix::io::Errno::MSGSIZE) => {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Waits for a datagram from a task. An error means that the task is not listening.
pub(super) async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    // An ICMP refusal sets an error on a socket but does not make it readable.
    let interest = Interest::READABLE | Interest::ERROR;
    socket.async_io(interest, || try_receive(socket)).await
}

fn try_receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    BUFFER.with_borrow_mut(|buffer| {
        let (bytes, _) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        Ok(buffer[..bytes].to_vec())
    })
}

/// Encodes a datagram for a stream; `None` if it is too long.
pub(super) fn frame(datagram: &[u8]) -> Option<Vec<u8>> {
    if datagram.len() > DATAGRAM_BYTES_MAX {
        return None;
    }

    let length = u16::try_from(datagram.len()).ok()?;
    let mut frame = Vec::with_capacity(LENGTH_BYTES + datagram.len());
    frame.extend(length.to_be_bytes());
    frame.extend(datagram);
    Some(frame)
}

/// Reads a datagram from a stream; `None` at the end of the stream.
pub(super) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Vec<u8>>, TunnelError> {
    let length = match stream.read_u16().await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        length => usize::from(length?),
    };
    if length > DATAGRAM_BYTES_MAX {
        return Err(CodecError::TooLarge { bytes: length }.into());
    }

    let mut datagram = vec![0; length];
    stream.read_exact(&mut datagram).await?;
    Ok(Some(datagram))
}

/// Serves one flow on the far node until it ends. `resolve` finds a local task that publishes the
/// container port over UDP.
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    resolve: impl Fn(Request) -> Option<Target>,
) -> Result<(), TunnelError> {
    let Some(target) = resolve(tunnel::read_request(&mut stream).await?) else {
        return tunnel::refuse(&mut stream, Refusal::NoSuchTask).await;
    };
    let Ok(task) = connect(target) else {
        return tunnel::refuse(&mut stream, Refusal::Refused).await;
    };
    tunnel::confirm(&mut stream).await?;

    let (mut from_near, mut to_near) = tokio::io::split(stream);
    let to_task = async {
        while let Some(datagram) = read(&mut from_near).await? {
            send(&task, &datagram)?;
        }
        Ok(())
    };
    let from_task = async {
        loop {
            let datagram = receive(&task).await?;
            if let Some(frame) = frame(&datagram) {
                to_near.write_all(&frame).await?;
                to_near.flush().await?;
            }
        }
    };

    // The direction that ends first ends the flow and its stream.
    tokio::select! {
        result = to_task => result,
        result = from_task => result,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::SocketAddr;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::ingress::tests::reserve_port;

    #[tokio::test]
    async fn datagrams_keep_their_bounds_on_a_stream() {
        let (mut near, mut far) = tokio::io::duplex(1 << 20);
        for bytes in [0, 1, 512, DATAGRAM_BYTES_MAX] {
            near.write_all(&frame(&vec![7; bytes]).unwrap())
                .await
                .unwrap();
        }
        for bytes in [0, 1, 512, DATAGRAM_BYTES_MAX] {
            assert_eq!(read(&mut far).await.unwrap(), Some(vec![7; bytes]));
        }
        assert_eq!(frame(&vec![7; DATAGRAM_BYTES_MAX + 1]), None);
        near.write_all(&[0xff, 0xff, 1]).await.unwrap();
        assert_matches!(
            read(&mut far).await,
            Err(TunnelError::Malformed(CodecError::TooLarge {
                bytes: 65_535
            }))
        );
        drop(near);
        far.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(read(&mut far).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_task_that_does_not_listen_is_noticed() {
        let gone = SocketAddr::from(([127, 0, 0, 1], reserve_port()));
        let socket = connect(gone.into()).unwrap();
        assert!(send(&socket, b"anybody?").unwrap());
        let error = timeout(Duration::from_secs(20), receive(&socket))
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}

//! Messages on the Unix socket between the daemon and the proxy's process: four bytes of length, then bincode.
//!
//! Only the daemon's messages carry descriptors. It reads without room for any, so the kernel discards those that a
//! child attaches.

use std::io;
use std::os::fd::OwnedFd;

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_containers::embedded::process::fd_passing;
use shoal_protocol::codec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::unix::{ReadHalf, WriteHalf};

use super::messages::{Order, Report};

/// Upper bounds on the messages of each side. The largest are the metrics, and the table of all routes.
const REPORT_BYTES_MAX: usize = 4 << 20;
const ORDER_BYTES_MAX: usize = 256 << 20;

pub(in crate::ingress) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = codec::encode_local(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &body].concat())
}

pub(super) async fn write_order(
    socket: &mut WriteHalf<'_>,
    order: &Order,
    attached: Option<OwnedFd>,
) -> io::Result<()> {
    let frame = encode(order)?;
    let stream = socket.as_ref();
    let sent = stream
        .async_io(Interest::WRITABLE, || {
            fd_passing::send_part(stream, &frame, attached.as_slice())
        })
        .await?;
    socket.write_all(&frame[sent..]).await
}

/// Reads an order. Its socket is missing if this process has no free descriptor.
pub(super) async fn read_order(socket: &mut ReadHalf<'_>) -> io::Result<(Order, Option<OwnedFd>)> {
    // A descriptor arrives with the first byte of its message.
    let mut length = [0; 4];
    let stream = socket.as_ref();
    let (read, mut attached) = stream
        .async_io(Interest::READABLE, || {
            fd_passing::receive(stream, &mut length)
        })
        .await?;
    socket.read_exact(&mut length[read..]).await?;

    let order = read_body::<_, ORDER_BYTES_MAX>(socket, u32::from_be_bytes(length)).await?;
    Ok((order, attached.pop()))
}

pub(in crate::ingress) async fn read_report(
    socket: &mut (impl AsyncRead + Unpin),
) -> io::Result<Report> {
    let length = socket.read_u32().await?;
    read_body::<_, REPORT_BYTES_MAX>(socket, length).await
}

async fn read_body<T: DeserializeOwned, const BYTES_MAX: usize>(
    socket: &mut (impl AsyncRead + Unpin),
    length: u32,
) -> io::Result<T> {
    if length as usize > BYTES_MAX {
        return Err(violation("a message is too large"));
    }
    let mut body = vec![0; length as usize];
    socket.read_exact(&mut body).await?;

    codec::decode_local::<T, BYTES_MAX>(&body).ok_or_else(|| violation("a message is malformed"))
}

/// Returns the error for a message that no correct process sends.
pub(super) fn violation(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

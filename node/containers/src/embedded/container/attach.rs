//! Attaches to the streams of a container: the daemon's side of [`crate::embedded::supervisor::stdio::console`].

use std::fs::File;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::driver::container_ops::{AttachOptions, Attached};
use crate::driver::exec::StdioStream;
use crate::embedded::bundle::BundleDir;
use crate::embedded::process::fd_passing;
use crate::embedded::supervisor::stdio::console::{AttachReply, MESSAGE_BYTES_MAX, socket_path};

/// Timeout for the supervisor's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A client that waits for a container to start: its options, and the channel for the socket to the supervisor.
pub(crate) type PendingAttach = (AttachOptions, oneshot::Sender<UnixStream>);

pub(crate) async fn connect(directory: &BundleDir, options: AttachOptions) -> io::Result<Attached> {
    read_reply(send_request(directory, options).await?).await
}

/// Sends an attach request. A supervisor that has not started its container yet replies before it reads any output.
pub(crate) async fn send_request(
    directory: &BundleDir,
    options: AttachOptions,
) -> io::Result<UnixStream> {
    let directory = File::open(&directory.0)?;
    let mut socket = UnixStream::connect(socket_path(&directory)).await?;
    socket.write_all(&serde_json::to_vec(&options)?).await?;
    Ok(socket)
}

/// Reads the supervisor's reply to an attach request.
pub(crate) async fn read_reply(socket: UnixStream) -> io::Result<Attached> {
    let mut text = [0; MESSAGE_BYTES_MAX];
    let reply = socket.async_io(Interest::READABLE, || {
        fd_passing::receive(&socket, &mut text)
    });
    let (count, files) = timeout(REPLY_TIMEOUT, reply).await??;
    let AttachReply {
        stdin,
        stdout,
        stderr,
        terminal,
        since,
    } = serde_json::from_slice(&text[..count])?;

    // The reply carries one descriptor for each stream that was granted, in this order.
    let mut files = files.into_iter();
    let [stdin, stdout, stderr, terminal] = [stdin, stdout, stderr, terminal]
        .map(|is_granted| if is_granted { files.next() } else { None });
    Ok(Attached {
        stdin: stdin.map(StdioStream::new).transpose()?,
        stdout: stdout.map(StdioStream::new).transpose()?,
        stderr: stderr.map(StdioStream::new).transpose()?,
        terminal,
        since,
    })
}

//! Copies bytes between a program and its client after the connection was upgraded.

use std::io::{self, Write};

use bytes::Bytes;
use shoal_containers::driver::LogStream;
use shoal_containers::driver::exec::End;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::frames::frame;
use crate::relay::drain;

/// Bytes that are read at once, and the most that wait here for the slower side.
pub(super) const BUFFER_BYTES: usize = 32 * 1024;

/// This node's ends of a program's standard streams.
pub(super) struct Ends {
    pub(super) stdin: Option<End>,
    pub(super) stdout: Option<End>,
    pub(super) stderr: Option<End>,
    /// Cancelled when the program has ended and its exit code is available.
    pub(super) ended: CancellationToken,
}

impl Ends {
    /// Returns the streams of a program that wrote this text and ended.
    pub(super) fn saying(text: &str) -> io::Result<Self> {
        let (stdout, mut writer) = io::pipe()?;
        writer.write_all(text.as_bytes())?; // an error is short enough to fit into the pipe
        let ended = CancellationToken::new();
        ended.cancel();
        Ok(Self { stdin: None, stdout: Some(End::new(stdout.into())?), stderr: None, ended })
    }
}

/// Copies bytes in both directions until the program has ended and the client has received all output. The program
/// keeps running if the client disconnects. `raw` omits Docker's headers before the pieces of output.
pub(super) async fn carry(ends: Ends, client: impl AsyncRead + AsyncWrite, raw: bool) {
    let Ends { stdin, stdout, stderr, ended } = ends;
    let (mut from_client, to_client) = tokio::io::split(client);
    let to_client = Mutex::new(Some(to_client));
    let inbound = async {
        if let Some(stdin) = stdin {
            pass_input(&mut from_client, stdin).await;
        }
        std::future::pending().await
    };
    let outbound = async {
        tokio::join!(
            pass_on(stdout, LogStream::Stdout, &to_client, &ended, raw),
            pass_on(stderr, LogStream::Stderr, &to_client, &ended, raw)
        );
        ended.cancelled().await;
        if let Some(client) = to_client.lock().await.as_mut() {
            let _ = client.shutdown().await;
        }
    };
    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
    drain(&mut from_client).await;
}

/// Copies the client's input to the program, as fast as the program reads it. The end of the input closes the
/// program's.
async fn pass_input(client: &mut (impl AsyncRead + Unpin), stdin: End) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = client.read(&mut buffer).await {
        if stdin.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Copies the program's output to the client, as fast as the client reads it. Output after the client has disconnected
/// is dropped.
async fn pass_on<C: AsyncRead + AsyncWrite>(
    end: Option<End>,
    stream: LogStream,
    client: &Mutex<Option<WriteHalf<C>>>,
    ended: &CancellationToken,
    raw: bool,
) {
    let Some(end) = end else { return };
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = end.read(&mut buffer, ended).await {
        let piece = &buffer[..count];
        let bytes = if raw { Bytes::copy_from_slice(piece) } else { frame(stream, &[piece]) };
        let mut client = client.lock().await;
        let written = match client.as_mut() {
            Some(writer) => async { writer.write_all(&bytes).await.and(writer.flush().await) }.await,
            None => Ok(()),
        };
        if written.is_err() {
            *client = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, pipe};

    use super::*;

    fn end(end: impl Into<std::os::fd::OwnedFd>) -> Option<End> {
        Some(End::new(end.into()).unwrap())
    }

    #[tokio::test]
    async fn both_directions_end_when_they_are_said_to() {
        let (mut input, stdin) = pipe().unwrap();
        let (stdout, mut output) = pipe().unwrap();
        let (stderr, mut errors) = pipe().unwrap();
        let ended = CancellationToken::new();
        let ends = Ends { stdin: end(stdin), stdout: end(stdout), stderr: end(stderr), ended: ended.clone() };
        let (client, mut user) = tokio::io::duplex(64);
        let carried = tokio::spawn(carry(ends, client, false));
        user.write_all(b"typed").await.unwrap();
        user.shutdown().await.unwrap();
        let read = tokio::task::spawn_blocking(move || {
            let mut text = String::new();
            input.read_to_string(&mut text).map(|_| text)
        });
        assert_eq!(read.await.unwrap().unwrap(), "typed", "the program's input ends with the client's");
        errors.write_all(b"no").unwrap();
        let mut got = [0; 10];
        user.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"\x02\0\0\0\0\0\0\x02no");
        // A process that the program left behind keeps its output open.
        output.write_all(b"last").unwrap();
        ended.cancel();
        let mut got = Vec::new();
        user.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"\x01\0\0\0\0\0\0\x04last");
        carried.await.unwrap();
    }

    #[tokio::test]
    async fn a_program_goes_on_without_its_client() {
        let (stdout, mut output) = pipe().unwrap();
        let ended = CancellationToken::new();
        let ends = Ends { stdin: None, stdout: end(stdout), stderr: None, ended: ended.clone() };
        let (client, user) = tokio::io::duplex(64);
        let carried = tokio::spawn(carry(ends, client, true));
        drop(user);
        // This is far more than a pipe holds.
        let written = tokio::task::spawn_blocking(move || output.write_all(&vec![b'x'; 1 << 20]));
        written.await.unwrap().unwrap();
        ended.cancel();
        carried.await.unwrap();
    }
}

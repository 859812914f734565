//! One command on a machine, as a stream.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf,
};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

/// Upper bound on what the remote shell prints before it runs a command, and on the error output of a session.
const TEXT_BYTES_MAX: u64 = 64 << 10;

/// The marker that ends the output of the login shell.
pub(crate) const READY: &str = "shoal-is-connected";

/// The input and output of a remote command. If the command or `ssh` fails, the output ends with an error.
pub(crate) struct Session {
    stream: BufReader<UnixStream>,
    /// Waits for `ssh`, which is killed when this is dropped.
    exit: JoinSet<io::Result<()>>,
}

impl Session {
    /// Runs a command line that prints [`READY`]. Returns the session and the rest of the line with that marker.
    pub(crate) async fn start(mut ssh: Command, line: &str) -> io::Result<(Self, String)> {
        // Unlike a pipe, a socket propagates a shutdown to its other end.
        let (mut ours, theirs) = UnixStream::pair()?;
        ours.write_all(format!("{line}\n").as_bytes()).await?;
        let theirs = theirs.into_std()?;
        theirs.set_nonblocking(false)?;
        let theirs = OwnedFd::from(theirs);
        let child = ssh.stdin(theirs.try_clone()?).stdout(theirs).spawn();
        let child =
            child.map_err(|error| io::Error::other(format!("failed to run ssh: {error}")))?;
        drop(ssh); // it holds the other end open

        let mut session = Self {
            stream: BufReader::new(ours),
            exit: JoinSet::new(),
        };
        session.exit.spawn(wait(child));

        let mut greeting = (&mut session.stream).take(TEXT_BYTES_MAX).split(b'\n');
        while let Ok(Some(line)) = greeting.next_segment().await {
            if let Some((_, rest)) = String::from_utf8_lossy(&line).split_once(READY) {
                return Ok((session, rest.trim().to_owned()));
            }
        }

        let _ = session.read(&mut [0]).await?;
        Err(io::Error::other("the login shell did not run the command"))
    }
}

/// Waits for `ssh` to exit. If it fails, the last line of its standard error becomes the error.
pub(super) async fn wait(mut ssh: Child) -> io::Result<()> {
    let mut stderr = Vec::new();
    if let Some(pipe) = ssh.stderr.take() {
        pipe.take(TEXT_BYTES_MAX).read_to_end(&mut stderr).await?;
    }
    if ssh.wait().await?.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&stderr);
    let last_line = stderr.trim().lines().last();
    Err(io::Error::other(last_line.unwrap_or("ssh has exited")))
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));

        let has_ended = capacity > 0 && buffer.remaining() == capacity;
        if has_ended && let Some(exit) = ready!(self.exit.poll_join_next(context)) {
            return Poll::Ready(exit?);
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Session {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    async fn start(line: &str) -> io::Result<(Session, String)> {
        let mut sh = Command::new("sh");
        sh.args(["-c", r#"read -r line && eval "$line""#])
            .stderr(Stdio::piped());
        Session::start(sh, line).await
    }

    #[tokio::test]
    async fn a_session_skips_the_greeting_and_passes_on_the_end_of_its_input() {
        let line = format!("echo Welcome; printf to; echo {READY} shoal; tr a b");
        let (mut session, found) = start(&line).await.unwrap();
        session.write_all(b"aaa").await.unwrap();
        session.shutdown().await.unwrap();
        let mut output = String::new();
        session.read_to_string(&mut output).await.unwrap();
        assert_eq!((&*found, &*output), ("shoal", "bbb"));
    }

    #[tokio::test]
    async fn a_failure_is_no_clean_end() {
        let error = start("exit 255").await.err().unwrap();
        assert_eq!(error.to_string(), "ssh has exited");

        let (mut session, _) = start(&format!("echo {READY}; echo denied >&2; exit 1"))
            .await
            .unwrap();
        assert_eq!(session.read_u8().await.unwrap_err().to_string(), "denied");
    }
}

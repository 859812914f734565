//! `shoal system dial-stdio`: relays one connection to the daemon. A client runs it through a shell, or sshd runs it as
//! the forced command of a key.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use tokio::fs::File;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, copy, split,
};
use tokio::time::timeout;

use crate::client::{Client, FirstLine, READY, escape};
use crate::error::CliError;

/// Upper bound on the first line of the input, and on the head of the daemon's response.
const HEAD_BYTES_MAX: usize = 16 << 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `system dial-stdio`.
#[derive(Debug, clap::Args)]
pub(crate) struct DialArgs {
    /// Name of the ssh key, for the audit log and the history of stacks
    #[arg(long)]
    name: Option<String>,
    /// Allow only what a read-only socket allows
    #[arg(long)]
    read_only: bool,
}

/// Relays until the daemon closes the connection. Output may follow the end of the input.
pub(super) async fn run(client: &Client, args: DialArgs) -> Result<(), CliError> {
    let mut daemon = client.connect().await?;
    if args.name.is_some() || args.read_only {
        let declared = timeout(RESPONSE_TIMEOUT, declare_key(&mut daemon, &args)).await;
        declared
            .map_err(io::Error::from)
            .flatten()
            .map_err(relay_error)?;
    }
    relay(daemon).await.map_err(relay_error)
}

/// Tells the daemon about the key. Nothing is relayed unless it confirms, as the connection would have all rights.
async fn declare_key(
    daemon: &mut (impl AsyncRead + AsyncWrite + Unpin),
    args: &DialArgs,
) -> io::Result<()> {
    let name = escape(args.name.as_deref().unwrap_or_default());
    let request = format!(
        "POST /shoal/session?name={name}&readOnly={} HTTP/1.1\r\nHost: localhost\r\n\r\n",
        args.read_only
    );
    daemon.write_all(request.as_bytes()).await?;

    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        head.push(daemon.read_u8().await?);
    }
    if head.starts_with(b"HTTP/1.1 204") {
        return Ok(());
    }
    Err(io::Error::other(
        "the daemon refused the key; its name may have at most 64 bytes",
    ))
}

async fn relay(mut daemon: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> io::Result<()> {
    let mut input = BufReader::new(duplicate(io::stdin().as_fd())?);
    let mut output = duplicate(io::stdout().as_fd())?;

    // As a forced command, this takes the place of the shell that shoal's client sends a line to.
    let mut line = Vec::new();
    (&mut input)
        .take(HEAD_BYTES_MAX as u64)
        .read_until(b'\n', &mut line)
        .await?;
    match FirstLine::parse(&String::from_utf8_lossy(&line)) {
        FirstLine::Request => daemon.write_all(&line).await?,
        FirstLine::Dial => greet(&mut output).await?,
        FirstLine::Examine => return greet(&mut output).await,
        FirstLine::Other => {
            return Err(io::Error::other(
                "this ssh key reaches only the API, and this command needs a shell",
            ));
        }
    }

    let (mut from_daemon, mut to_daemon) = split(daemon);
    tokio::spawn(async move {
        // A daemon that stops reading gives the reason in its response.
        let _ = copy(&mut input, &mut to_daemon).await;
        let _ = to_daemon.shutdown().await;
    });
    tokio::select! {
        copied = copy(&mut from_daemon, &mut output) => copied.map(drop),
        Ok(true) = tokio::task::spawn_blocking(wait_for_hangup) => Ok(()),
    }
}

async fn greet(output: &mut File) -> io::Result<()> {
    output
        .write_all(format!("{READY} shoal\n").as_bytes())
        .await?;
    output.flush().await
}

fn duplicate(stream: BorrowedFd<'_>) -> io::Result<File> {
    let owned = stream.try_clone_to_owned()?;
    Ok(File::from_std(owned.into()))
}

fn relay_error(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to relay the connection: {error}"))
}

/// Returns true once standard output has no reader. sshd sends no signal then, and an idle stream would stay open.
fn wait_for_hangup() -> bool {
    let output = io::stdout();
    let mut watched = [PollFd::new(&output, PollFlags::empty())];
    poll(&mut watched, None).is_ok()
        && watched[0]
            .revents()
            .intersects(PollFlags::ERR | PollFlags::HUP)
}

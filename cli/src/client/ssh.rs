//! Reaches a daemon's socket on another machine through `ssh`, with the user's own keys and settings.
//!
//! A command logs in once. Each connection is a session of that login which runs `system dial-stdio`, as with Docker's
//! client, so the server need not forward anything. Only to a machine without that command is the socket forwarded.

use std::fs::Permissions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf,
};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Remote, Stream};
use crate::error::CliError;

/// Timeout for logging in. The user may have to type a passphrase meanwhile.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Upper bound on what the other machine's shell prints before it runs a command, and on the errors of a session.
const TEXT_BYTES_MAX: u64 = 64 << 10;
/// Upper bound on the temporary directory's path. That of a socket has 104 bytes on macOS, and `ssh` adds 17 to ours.
const TMPDIR_BYTES_MAX: usize = 64;

/// The word that ends what the login shell prints.
const READY: &str = "shoal-is-connected";
/// Some servers give a command a shorter `PATH` than a terminal.
const SET_PATH: &str = "PATH=$PATH:/usr/local/bin";

/// Ends the login and removes the directory `$1` once its input ends: when this program does, in whatever way.
const CLEANUP_SCRIPT: &str =
    r#"cat; cd "$1" && ssh -F /dev/null -S control -O exit host; rm -rf "$1""#;

/// A login to a machine. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Login {
    remote: Remote,
    connect_timeout: Duration,
    /// Has the sockets, and is closed to other users.
    directory: PathBuf,
    /// The machine's program that has `system dial-stdio`; `None` if the socket is forwarded.
    dialer: Option<&'static str>,
    _cleanup: Child,
}

impl Login {
    /// Logs in. `ssh` prints its own errors and questions.
    pub(super) async fn open(remote: &Remote, connect_timeout: Duration) -> Result<Self, CliError> {
        let open = async {
            let (directory, cleanup) = private_directory()?;
            let mut login = Self {
                remote: remote.clone(),
                connect_timeout,
                directory,
                dialer: None,
                _cleanup: cleanup,
            };
            login.dialer = login.find_dialer().await?;
            if login.dialer.is_none() {
                login.forward_socket().await?;
            }
            Ok(login)
        };
        in_time(remote, open).await
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Returns what the user should look at if a connection ends without an answer.
    pub(super) fn advice(&self) -> &'static str {
        match self.dialer {
            Some(_) => "does the daemon run there, and may this user open its socket?",
            None => {
                "does the daemon run there, and may this user open its socket? The machine has no shoal 0.3 or newer in \
                 its PATH, so its sshd_config must also have AllowTcpForwarding and AllowStreamLocalForwarding on"
            }
        }
    }

    /// Opens a connection to the daemon.
    pub(super) async fn connect(&self) -> Result<Box<dyn Stream>, CliError> {
        let Some(dialer) = self.dialer else {
            let forwarded = UnixStream::connect(self.directory.join("socket"));
            return Ok(Box::new(in_time(&self.remote, forwarded).await?));
        };

        // Ctrl-C must not reach the session, as a command may have requests to send after it. Beyond the server's
        // MaxSessions, and after a lost login, `ssh` logs in again, and cannot ask anything from outside the foreground.
        let mut ssh = self.ssh(&["-oBatchMode=yes"]);
        ssh.process_group(0).stderr(Stdio::piped());
        let line = format!(
            "{SET_PATH}; echo {READY}; exec {}",
            self.dial_command(dialer)
        );
        let (session, _) = in_time(&self.remote, Session::start(ssh, &line)).await?;
        Ok(Box::new(session))
    }

    /// Runs the first session, whose login stays for the others. `shoal import` reads from machines with Docker alone.
    async fn find_dialer(&self) -> io::Result<Option<&'static str>> {
        let line = format!(
            "{SET_PATH}; found=$(exec </dev/null 2>/dev/null; \
             if shoal system dial-stdio --help >&2; then echo shoal; elif timeout 10 {} >&2; then echo docker; fi); \
             echo {READY} $found",
            self.dial_command("docker")
        );
        let (_, found) = Session::start(self.ssh(&[]), &line)
            .await
            .map_err(|error| {
                io::Error::other(format!(
                    "{error}; try '{}' alone",
                    self.remote.login_command()
                ))
            })?;
        Ok(["shoal", "docker"].into_iter().find(|name| *name == found))
    }

    async fn forward_socket(&self) -> io::Result<()> {
        let status = Command::new("ssh")
            .args([
                "-F",
                "/dev/null",
                "-S",
                &self.control_path(),
                "-O",
                "forward",
                "-L",
            ])
            .arg(format!(
                "{}/socket:{}",
                self.directory.display(),
                self.remote.socket()
            ))
            .arg("host")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .status()
            .await?;
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other("ssh does not forward the socket"))
        }
    }

    /// A login of the user's is not shared, as it may be older than the user's membership in the socket's group.
    fn ssh(&self, options: &[&str]) -> Command {
        let path = self.control_path();
        let shared = ["-oControlMaster=auto", "-oControlPersist=2h", "-S", &path];
        self.remote
            .ssh(self.connect_timeout, &[&shared, options].concat())
    }

    fn control_path(&self) -> String {
        format!("{}/control", self.directory.display()).replace('%', "%%")
    }

    fn dial_command(&self, program: &str) -> String {
        let socket = self.remote.socket().replace('\'', r"'\''");
        format!("{program} -H 'unix://{socket}' system dial-stdio")
    }
}

/// Creates the directory of a login, and the process that cleans up after it.
fn private_directory() -> io::Result<(PathBuf, Child)> {
    let mut parent = std::env::temp_dir();
    if parent.as_os_str().len() > TMPDIR_BYTES_MAX {
        parent = PathBuf::from("/tmp");
    }
    let directory = tempfile::Builder::new()
        .prefix("shoal-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)?;

    let cleanup = Command::new("sh")
        .args(["-c", CLEANUP_SCRIPT, "sh"])
        .arg(directory.path())
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok((directory.keep(), cleanup))
}

async fn in_time<T>(
    remote: &Remote,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, CliError> {
    let cause = match timeout(LOGIN_TIMEOUT, step).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no login within {} s", LOGIN_TIMEOUT.as_secs()),
    };
    Err(CliError::Failed(format!(
        "failed to connect to {remote}: {cause}"
    )))
}

/// The input and output of a command on the machine. If that or `ssh` fails, the output ends with an error.
struct Session {
    stream: BufReader<UnixStream>,
    /// Waits for `ssh`, which ends when this is dropped.
    exit: JoinSet<io::Result<()>>,
}

impl Session {
    /// Runs a line that prints [`READY`], and returns what follows that word in its line.
    async fn start(mut ssh: Command, line: &str) -> io::Result<(Self, String)> {
        // Unlike a pipe, a socket passes on that it was shut down.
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
        Err(io::Error::other("the login does not run commands"))
    }
}

/// Waits for the end of `ssh`. If it has failed, its last words are the error.
async fn wait(mut ssh: Child) -> io::Result<()> {
    let mut said = Vec::new();
    if let Some(errors) = ssh.stderr.take() {
        errors.take(TEXT_BYTES_MAX).read_to_end(&mut said).await?;
    }
    if ssh.wait().await?.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&said);
    Err(io::Error::other(
        said.trim().lines().last().unwrap_or("ssh has ended"),
    ))
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        let has_ended = room > 0 && buffer.remaining() == room;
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
        assert_eq!(error.to_string(), "ssh has ended");

        let (mut session, _) = start(&format!("echo {READY}; echo denied >&2; exit 1"))
            .await
            .unwrap();
        assert_eq!(session.read_u8().await.unwrap_err().to_string(), "denied");
    }
}

//! Reaches a daemon's socket on another machine through `ssh`, with the user's own keys and settings.
//!
//! Docker's client starts one `ssh` for each connection. This client has a connection for each request, so one `ssh`
//! forwards a socket for as long as the command runs.

use std::fmt;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

use super::SOCKET_DEFAULT;
use crate::error::CliError;

/// Timeout for logging in. The user may have to type a passphrase meanwhile.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Upper bound on what the other machine's shell prints before it runs a command.
const GREETING_BYTES_MAX: u64 = 64 << 10;

/// The line by which the other machine says that the socket is forwarded.
const READY: &str = "shoal-is-connected";

/// Runs its further arguments and then removes the directory `$1`, however this program has ended.
const CLEANUP_SCRIPT: &str =
    r#"directory=$1; shift; trap 'rm -rf "$directory"' EXIT; trap exit HUP INT TERM; "$@""#;

/// A socket on another machine: `ssh://[USER@]HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Remote {
    /// `[USER@]HOST[:PORT]`, which `ssh` reads itself.
    authority: String,
    socket: String,
}

impl Remote {
    /// Reads what follows `ssh://`. `socket` is the path if that names none.
    pub(crate) fn parse(text: &str, socket: &str) -> Result<Self, &'static str> {
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if host.is_empty() || host.starts_with([':', '-']) {
            return Err("expected ssh://[USER@]HOST[:PORT][/PATH]");
        }
        if user.contains(':') {
            return Err("a password cannot be given there; use a key");
        }
        if path.contains(':') {
            return Err("ssh cannot forward a socket with ':' in its path");
        }
        Ok(Self {
            authority: authority.to_owned(),
            socket: if path.len() > 1 { path } else { socket }.to_owned(),
        })
    }

    pub(crate) fn authority(&self) -> &str {
        &self.authority
    }

    pub(crate) fn socket(&self) -> &str {
        &self.socket
    }
}

/// Reads the address of a node, with or without `ssh://`.
impl FromStr for Remote {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_prefix("ssh://").unwrap_or(text);
        if text.contains(char::is_whitespace) || text.contains("://") {
            return Err("expected [USER@]HOST[:PORT]");
        }
        Self::parse(text, SOCKET_DEFAULT)
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ssh://{}{}", self.authority, self.socket)
    }
}

/// A local socket that leads to a remote one. It ends when this is dropped, as `ssh` then has no input any more.
#[derive(Debug)]
pub(super) struct ForwardedSocket {
    socket: PathBuf,
    remote: Remote,
    _ssh: Child,
}

impl ForwardedSocket {
    /// Logs in with `program`, which prints its own errors and questions.
    pub(super) async fn open(
        program: &Path,
        remote: &Remote,
        connect_timeout: Duration,
    ) -> Result<Self, CliError> {
        let failed = |why: &dyn fmt::Display| {
            CliError::Failed(format!("failed to connect to {remote}: {why}"))
        };
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        let directory = std::env::temp_dir().join(format!(
            "shoal-{}-{}",
            std::process::id(),
            now.subsec_nanos()
        ));
        // Other users must not reach the socket. This fails if one of them has made the directory.
        DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .map_err(|error| failed(&error))?;
        let socket = directory.join("socket");
        let mut ssh = Command::new("sh");
        ssh.args(["-c", CLEANUP_SCRIPT, "sh"])
            .arg(&directory)
            .arg(program);
        // A shared connection would keep the forwarding after this command has ended.
        ssh.args(["-T", "-S", "none", "-o", "ExitOnForwardFailure=yes"]);
        ssh.args([
            "-o",
            &format!("ConnectTimeout={}", connect_timeout.as_secs()),
        ]);
        ssh.arg("-L")
            .arg(format!("{}:{}", socket.display(), remote.socket));
        ssh.args([
            "--",
            &format!("ssh://{}", remote.authority),
            &format!("echo {READY} && cat"),
        ]);
        let mut ssh = ssh
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| failed(&error))?;
        let output = ssh.stdout.as_mut().expect("it is a pipe");
        let mut lines = BufReader::new(output.take(GREETING_BYTES_MAX)).split(b'\n');
        let ready = async {
            while let Ok(Some(line)) = lines.next_segment().await {
                if line.ends_with(READY.as_bytes()) {
                    return true;
                }
            }
            false
        };
        let ready = tokio::time::timeout(LOGIN_TIMEOUT, ready).await;
        match ready {
            Ok(true) => Ok(Self {
                socket,
                remote: remote.clone(),
                _ssh: ssh,
            }),
            Ok(false) => Err(failed(&format!(
                "ssh has ended; try 'ssh ssh://{}' alone",
                remote.authority
            ))),
            Err(_) => Err(failed(&format!(
                "no login within {} s",
                LOGIN_TIMEOUT.as_secs()
            ))),
        }
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_dockers_client_reads_them() {
        for (text, want) in [
            ("n1", Ok("ssh://n1/run/s")),
            ("me@n1:2222/", Ok("ssh://me@n1:2222/run/s")),
            (
                "me@[::1]/tmp/other.sock",
                Ok("ssh://me@[::1]/tmp/other.sock"),
            ),
            ("", Err("expected ssh://[USER@]HOST[:PORT][/PATH]")),
            (
                "me@-oProxyCommand=x",
                Err("expected ssh://[USER@]HOST[:PORT][/PATH]"),
            ),
            (
                "me:secret@n1",
                Err("a password cannot be given there; use a key"),
            ),
        ] {
            assert_eq!(
                Remote::parse(text, "/run/s").map(|remote| remote.to_string()),
                want.map(str::to_owned)
            );
        }
    }

    #[tokio::test]
    async fn a_failed_login_is_an_error_that_names_the_machine() {
        let error = ForwardedSocket::open(
            Path::new("false"),
            &Remote::parse("n1", "/s").unwrap(),
            LOGIN_TIMEOUT,
        )
        .await
        .unwrap_err();
        assert_eq!(
            error.to_string(),
            "failed to connect to ssh://n1/s: ssh has ended; try 'ssh ssh://n1' alone"
        );
    }
}

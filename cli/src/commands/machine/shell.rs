//! A shell on a machine, in which `remote.sh` runs and serves requests.

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::client::{READY, RUN_FIRST_LINE, Remote, SSH_CONNECT_TIMEOUT, Session, start_session};
use crate::error::CliError;
use crate::prompt::read_hidden;
use crate::table::printable;

const SCRIPT: &str = include_str!("remote.sh");
/// The start of the line that ends a response.
const STATUS_PREFIX: &str = "shoal-status ";
/// Maximum size of a response. A longer one counts as a broken connection.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// Timeout for one step, such as an upload or an installation. `ssh` notices a dead connection sooner.
const STEP_TIMEOUT: Duration = Duration::from_mins(30);

/// A running `remote.sh`. It exits when this is dropped.
pub(super) struct Shell {
    /// The machine's name in messages.
    pub(super) name: String,
    session: BufReader<Session>,
}

impl Shell {
    /// Starts the script on a machine; `None` is the local machine. `ssh` prints its own prompts and errors.
    pub(super) async fn open(remote: Option<&Remote>) -> Result<Self, CliError> {
        let name = match remote {
            Some(remote) => remote.authority(),
            None => "localhost".to_owned(),
        };

        // The script is sent on standard input, from which `dd` reads exactly its length.
        let load = format!(
            r#"echo {READY}; set -- "$(dd bs=1 count={} 2>/dev/null)"; eval "$1""#,
            SCRIPT.len()
        );
        let started = match remote {
            Some(remote) => start_session(remote, SSH_CONNECT_TIMEOUT, &load).await,
            None => {
                let mut sh = Command::new("sh");
                sh.args(["-c", RUN_FIRST_LINE]);
                Session::start(sh, &load).await
            }
        };
        let (session, _) = started.map_err(|error| {
            let login_command = match remote {
                Some(remote) => remote.login_command(),
                None => "sh".to_owned(),
            };
            CliError::Failed(format!(
                "{name}: failed to log in ({error}); check the address, the user and your key (ssh-add, or \
                 IdentityFile in ~/.ssh/config) until '{login_command}' gives you a shell"
            ))
        })?;

        let mut shell = Self {
            name,
            session: BufReader::new(session),
        };
        shell.exchange("log in", SCRIPT.as_bytes()).await?;
        Ok(shell)
    }

    /// Becomes root, with sudo if necessary.
    pub(super) async fn become_root(&mut self) -> Result<(), CliError> {
        let output = self.request("use sudo", "root").await?;
        if !output.ends_with("password") {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(self.error(
                "sudo wants a password or refuses this user, and there is no terminal to ask on; log in as root, or \
                 allow the user sudo with NOPASSWD",
            ));
        }

        let password = read_hidden(&format!("Password for sudo on {}", self.name));
        let password = password
            .map_err(|error| self.error(format!("failed to read the password: {error}")))?;
        self.request("use sudo", &format!("{password}\n{password}"))
            .await
            .map(drop)
    }

    /// Sends a request and returns its output. `purpose` completes "failed to" in an error.
    pub(super) async fn request(
        &mut self,
        purpose: &str,
        request: &str,
    ) -> Result<String, CliError> {
        self.exchange(purpose, format!("{request}\n").as_bytes())
            .await
    }

    /// Sends a package, which the machine checks against its digest.
    pub(super) async fn upload(&mut self, bytes: &[u8], digest: &str) -> Result<(), CliError> {
        let request = format!("receive {} {digest}\n", bytes.len());
        let style = ProgressStyle::with_template("{wide_bar} {decimal_bytes_per_sec}, {eta} left");
        let progress =
            ProgressBar::new(bytes.len() as u64).with_style(style.expect("the template is valid"));
        let input = request.as_bytes().chain(progress.wrap_async_read(bytes));
        self.exchange("send the package", input).await.map(drop)
    }

    async fn exchange(
        &mut self,
        purpose: &str,
        mut input: impl AsyncRead + Unpin,
    ) -> Result<String, CliError> {
        let exchange = async {
            tokio::io::copy(&mut input, &mut self.session).await?;
            read_response(&mut self.session).await
        };

        let cause = match timeout(STEP_TIMEOUT, exchange).await {
            Ok(Ok(Ok(output))) => return Ok(output),
            Ok(Ok(Err(output))) => output,
            Ok(Err(_)) => "the connection broke; run the same command again to continue".to_owned(),
            Err(_) => format!("no response within {} minutes", STEP_TIMEOUT.as_secs() / 60),
        };
        Err(self.error(format!("failed to {purpose}: {cause}")))
    }

    /// Prints a progress message.
    pub(super) fn report(&self, text: impl Display) {
        eprintln!("{}", printable(&format!("{}: {text}", self.name)));
    }

    /// Returns an error that names the machine.
    pub(super) fn error(&self, text: impl Display) -> CliError {
        CliError::Failed(format!("{}: {text}", self.name))
    }
}

/// Reads the output of one request, which is the inner error if the request failed.
async fn read_response(from: impl AsyncBufRead + Unpin) -> io::Result<Result<String, String>> {
    let mut lines = from.take(RESPONSE_BYTES_MAX).split(b'\n');
    let mut output = String::new();
    while let Some(line) = lines.next_segment().await? {
        let line = String::from_utf8_lossy(&line);
        match line.strip_prefix(STATUS_PREFIX) {
            Some("0") => return Ok(Ok(output.trim().to_owned())),
            Some(_) => return Ok(Err(output.trim().to_owned())),
            None => output.extend([&line, "\n"]),
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_counts_only_with_its_status() {
        let mut stream = &b"Welcome\nready\nshoal-status 0\nno room\nshoal-status 1\nhalf"[..];
        assert_eq!(
            read_response(&mut stream).await.unwrap(),
            Ok("Welcome\nready".to_owned())
        );
        assert_eq!(
            read_response(&mut stream).await.unwrap(),
            Err("no room".to_owned())
        );
        assert!(read_response(&mut stream).await.is_err());
        assert!(
            read_response(BufReader::new(tokio::io::repeat(b'x')))
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn the_script_answers_requests_and_runs_nothing_else() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let request = format!("probe 127.0.0.1 {}", listener.local_addr().unwrap().port());
        let mut shell = Shell::open(None).await.unwrap();
        assert_eq!(shell.request("probe", &request).await.unwrap(), "open");
        let error = shell
            .request("greet", "echo hello")
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("localhost: failed to greet: the connection broke"),
            "{error}"
        );
    }
}

//! The daemon's side of `docker exec`. For each program a helper process enters the container (see
//! [`crate::embedded::supervisor::exec`]). It lives as long as the program, and exits with the same code.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;

use futures::FutureExt;
use shoal_protocol::TaskId;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::launch::START_TIMEOUT;
use super::lifecycle::{RunState, run_state};
use crate::driver::DriverError;
use crate::driver::exec::{ExecProcess, ExecReply, Program, REPLY_BYTES_MAX, StdioStream};
use crate::embedded::error::failed;
use crate::embedded::process::{fd_passing, sealed_exe};
use crate::embedded::supervisor::exec::SUBCOMMAND;
use crate::embedded::{EmbeddedDriver, cgroup};

/// Exit code if the real one is unknown: 128 + SIGKILL.
const UNKNOWN_CODE: i32 = 137;

impl EmbeddedDriver {
    pub(crate) async fn exec_in_container(
        &self,
        task: TaskId,
        program: &Program,
    ) -> Result<ExecProcess, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        if !matches!(run_state(&directory)?, RunState::Running(_)) {
            return Err(DriverError::Refused(format!(
                "container {} is not running",
                bundle.container_id
            )));
        }
        if cgroup::is_frozen(&bundle.cgroup) {
            return Err(DriverError::Refused(format!(
                "container {} is paused: unpause it first",
                bundle.container_id
            )));
        }

        let what = "failed to enter the container";
        let (socket, child_socket) =
            std::os::unix::net::UnixStream::pair().map_err(failed(what))?;
        let mut child = Command::new(self.sealed_exe().await?.path())
            .arg0(sealed_exe::NAME)
            .arg(SUBCOMMAND)
            .arg(&directory.0)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(OwnedFd::from(child_socket)))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed(what))?;

        let reply = timeout(START_TIMEOUT, handshake(socket, program))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let error = match reply {
            Ok((ExecReply::Started { pid }, streams)) => {
                return exec_process(pid, streams, program, child).map_err(failed(what));
            }
            Ok((
                ExecReply::Failed {
                    invalid,
                    cause,
                    error,
                },
                _,
            )) => {
                if invalid {
                    DriverError::invalid(cause, error)
                } else {
                    failed(what)(error)
                }
            }
            Err(error) => failed(what)(error),
        };

        // If the program has already started, it dies with the helper.
        let _ = child.start_kill();
        tokio::spawn(async move { child.wait().await });
        Err(error)
    }
}

/// Sends the request and waits for the reply.
async fn handshake(
    socket: std::os::unix::net::UnixStream,
    program: &Program,
) -> io::Result<(ExecReply, Vec<OwnedFd>)> {
    socket.set_nonblocking(true)?;
    let mut socket = UnixStream::from_std(socket)?;
    socket.write_all(&serde_json::to_vec(program)?).await?;
    socket.shutdown().await?;

    let mut text = vec![0; REPLY_BYTES_MAX];
    let (count, streams) = socket
        .async_io(Interest::READABLE, || {
            fd_passing::receive(&socket, &mut text)
        })
        .await?;
    if count == 0 {
        return Err(io::Error::other("the exec helper exited without a reply"));
    }
    Ok((serde_json::from_slice(&text[..count])?, streams))
}

/// Builds the handle of a started program from the descriptors that its helper has sent.
fn exec_process(
    pid: u32,
    streams: Vec<OwnedFd>,
    program: &Program,
    mut child: Child,
) -> io::Result<ExecProcess> {
    let mut streams = streams.into_iter();
    let (stdin, stdout, stderr, terminal);
    if program.terminal.is_some() {
        terminal = streams.next();
        stdin = if program.stdin {
            terminal_stream(terminal.as_ref())?
        } else {
            None
        };
        stdout = terminal_stream(terminal.as_ref())?;
        stderr = None;
    } else {
        terminal = None;
        stdin = next_stream(&mut streams, program.stdin)?;
        stdout = next_stream(&mut streams, program.stdout)?;
        stderr = next_stream(&mut streams, program.stderr)?;
    }

    let exit_code = async move {
        let status = child.wait().await.ok();
        status
            .and_then(|status| status.code())
            .unwrap_or(UNKNOWN_CODE)
    };
    Ok(ExecProcess {
        pid,
        stdin,
        stdout,
        stderr,
        terminal,
        exit_code: exit_code.boxed(),
    })
}

/// Returns a stream on a duplicate of the terminal's descriptor.
fn terminal_stream(terminal: Option<&OwnedFd>) -> io::Result<Option<StdioStream>> {
    terminal
        .map(|terminal| StdioStream::new(terminal.try_clone()?))
        .transpose()
}

/// Takes the next descriptor if the stream was requested. The helper sends none for the other streams.
fn next_stream(
    streams: &mut impl Iterator<Item = OwnedFd>,
    is_requested: bool,
) -> io::Result<Option<StdioStream>> {
    if !is_requested {
        return Ok(None);
    }
    streams.next().map(StdioStream::new).transpose()
}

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
use super::lifecycle::{RunState, read_state};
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
        if !matches!(
            read_state(&directory).map_err(failed("failed to read the container's state"))?,
            RunState::Running(_)
        ) {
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
        let reply = timeout(START_TIMEOUT, handshake(socket, program)).await;
        let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let launched = match reply {
            Ok((ExecReply::Started { pid }, streams)) => {
                return launched(pid, streams, program, child).map_err(failed(what));
            }
            Ok((
                ExecReply::Failed {
                    invalid: true,
                    cause,
                    error,
                },
                _,
            )) => DriverError::invalid(cause, error),
            Ok((
                ExecReply::Failed {
                    invalid: false,
                    error,
                    ..
                },
                _,
            )) => failed(what)(error),
            Err(error) => failed(what)(error),
        };
        // If the program has started already, it ends with the process that entered the container.
        let _ = child.start_kill();
        tokio::spawn(async move { child.wait().await });
        Err(launched)
    }
}

/// Sends the request and waits for the answer.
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

fn launched(
    pid: u32,
    streams: Vec<OwnedFd>,
    program: &Program,
    mut child: Child,
) -> io::Result<ExecProcess> {
    let mut streams = streams.into_iter();
    let mut next = |is_wanted: bool| {
        if is_wanted {
            streams.next().map(StdioStream::new).transpose()
        } else {
            Ok(None)
        }
    };
    let (stdin, stdout, stderr, terminal);
    if program.terminal.is_some() {
        terminal = streams.next();
        let clone = || {
            terminal
                .as_ref()
                .map(|end| StdioStream::new(end.try_clone()?))
                .transpose()
        };
        (stdin, stdout, stderr) = (if program.stdin { clone()? } else { None }, clone()?, None);
    } else {
        (stdin, stdout, stderr, terminal) = (
            next(program.stdin)?,
            next(program.stdout)?,
            next(program.stderr)?,
            None,
        );
    }
    let ended = async move {
        child
            .wait()
            .await
            .ok()
            .and_then(|status| status.code())
            .unwrap_or(UNKNOWN_CODE)
    };
    Ok(ExecProcess {
        pid,
        stdin,
        stdout,
        stderr,
        terminal,
        exit_code: ended.boxed(),
    })
}

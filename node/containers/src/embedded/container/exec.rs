//! Runs additional programs in containers. For each one a process enters the container (see
//! [`crate::embedded::supervisor::exec`]). It lives as long as the program does, and ends with the same exit code.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;

use futures::FutureExt;
use shoal_protocol::TaskId;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::launch::START_MAX;
use super::lifecycle::{Life, read_state};
use crate::driver::DriverError;
use crate::driver::exec::{ANSWER_BYTES_MAX, Answer, End, Launched, Program};
use crate::embedded::error::failed;
use crate::embedded::process::{fd_passing, sealed_exe};
use crate::embedded::supervisor::exec::SUBCOMMAND;
use crate::embedded::{EmbeddedDriver, cgroup};

/// Exit code of a program whose own one is unknown: that of a killed process.
const UNKNOWN_CODE: i32 = 137;

impl EmbeddedDriver {
    pub(crate) async fn run_inside(&self, task: TaskId, wanted: &Program) -> Result<Launched, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        if !matches!(read_state(&directory).map_err(failed("failed to look at container"))?, Life::Running(_)) {
            return Err(DriverError::Refused(format!("container {} is not running", bundle.container_id)));
        }
        if cgroup::is_frozen(&bundle.cgroup) {
            return Err(DriverError::Refused(format!("container {} is paused: unpause it first", bundle.container_id)));
        }
        let what = "failed to enter the container";
        let (socket, theirs) = std::os::unix::net::UnixStream::pair().map_err(failed(what))?;
        let mut child = Command::new(self.program().await?.path())
            .arg0(sealed_exe::NAME)
            .arg(SUBCOMMAND)
            .arg(&directory.0)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed(what))?;
        let answer = timeout(START_MAX, converse(socket, wanted)).await;
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let launched = match answer {
            Ok((Answer::Runs { pid }, ends)) => return launched(pid, ends, wanted, child).map_err(failed(what)),
            Ok((Answer::Failed { invalid: true, error }, _)) => DriverError::Invalid(error),
            Ok((Answer::Failed { invalid: false, error }, _)) => failed(what)(error),
            Err(error) => failed(what)(error),
        };
        // If the program has started already, it ends with the process that entered the container.
        let _ = child.start_kill();
        tokio::spawn(async move { child.wait().await });
        Err(launched)
    }
}

/// Sends the request and waits for the answer.
async fn converse(socket: std::os::unix::net::UnixStream, wanted: &Program) -> io::Result<(Answer, Vec<OwnedFd>)> {
    socket.set_nonblocking(true)?;
    let mut socket = UnixStream::from_std(socket)?;
    socket.write_all(&serde_json::to_vec(wanted)?).await?;
    socket.shutdown().await?;
    let mut text = vec![0; ANSWER_BYTES_MAX];
    let (count, ends) = socket.async_io(Interest::READABLE, || fd_passing::receive(&socket, &mut text)).await?;
    if count == 0 {
        return Err(io::Error::other("the process that enters the container has ended"));
    }
    Ok((serde_json::from_slice(&text[..count])?, ends))
}

fn launched(pid: u32, ends: Vec<OwnedFd>, wanted: &Program, mut child: Child) -> io::Result<Launched> {
    let mut ends = ends.into_iter();
    let mut next = |is_wanted: bool| if is_wanted { ends.next().map(End::new).transpose() } else { Ok(None) };
    let (stdin, stdout, stderr, terminal);
    if wanted.terminal.is_some() {
        terminal = ends.next();
        let clone = || terminal.as_ref().map(|end| End::new(end.try_clone()?)).transpose();
        (stdin, stdout, stderr) = (if wanted.stdin { clone()? } else { None }, clone()?, None);
    } else {
        (stdin, stdout, stderr, terminal) = (next(wanted.stdin)?, next(wanted.stdout)?, next(wanted.stderr)?, None);
    }
    let ended = async move { child.wait().await.ok().and_then(|status| status.code()).unwrap_or(UNKNOWN_CODE) };
    Ok(Launched { pid, stdin, stdout, stderr, terminal, ended: ended.boxed() })
}

//! The types for `docker exec`: the request, the reply, and the daemon's ends of the process's streams.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use futures::future::BoxFuture;
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

use super::ExecFailure;

/// A program to run in a running container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Program and arguments; never empty.
    pub args: Vec<String>,
    /// Variables as `NAME=VALUE`, in addition to the container's own. A name without a value unsets that variable.
    pub env: Vec<String>,
    /// Working directory; empty means the container's.
    pub dir: String,
    /// User and group by name or number; empty means the container's.
    pub user: String,
    /// True if the client sends input. Otherwise the program reads an empty stream.
    pub stdin: bool,
    /// True if the client receives the standard output. Otherwise it is discarded.
    pub stdout: bool,
    /// True if the client receives the standard error. Otherwise it is discarded.
    pub stderr: bool,
    /// Initial size of the terminal, which then serves as all three streams; `None` means no terminal.
    pub terminal: Option<TerminalSize>,
}

/// The size of a terminal; zeros mean that it is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Height in characters.
    pub rows: u16,
    /// Width in characters.
    pub columns: u16,
}

impl TerminalSize {
    /// Resizes a terminal. The kernel notifies its processes with SIGWINCH.
    pub fn apply_to(self, terminal: &impl AsFd) -> io::Result<()> {
        let size = Winsize {
            ws_row: self.rows,
            ws_col: self.columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        Ok(tcsetwinsize(terminal, size)?)
    }
}

/// The reply of the exec helper. It is sent together with the daemon's ends of the process's streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecReply {
    /// The process is running.
    Started {
        /// The process ID, as the node sees it.
        pid: u32,
    },
    /// The process was not started.
    Failed {
        /// True if the request itself is at fault.
        invalid: bool,
        /// Set if the cause has an exit code of its own. Earlier versions send none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<ExecFailure>,
        /// A message for users.
        error: String,
    },
}

/// Maximum size of an encoded [`ExecReply`] in bytes.
pub const REPLY_BYTES_MAX: usize = 64 * 1024;

/// A process that was started in a container.
pub struct ExecProcess {
    /// Its process ID, as the node sees it.
    pub pid: u32,
    /// The daemon's end of its standard input, if the client sends any.
    pub stdin: Option<StdioStream>,
    /// The daemon's end of its standard output, if the client receives it. With a terminal, this carries all output.
    pub stdout: Option<StdioStream>,
    /// The daemon's end of its standard error, if the client receives it. Always `None` with a terminal.
    pub stderr: Option<StdioStream>,
    /// The master side of its terminal, if it has one.
    pub terminal: Option<OwnedFd>,
    /// Resolves to the exit code when the process exits: 128 + signal if a signal killed it.
    pub exit_code: BoxFuture<'static, i32>,
}

/// The daemon's end of one of a process's standard streams.
pub struct StdioStream(AsyncFd<OwnedFd>);

impl StdioStream {
    /// Wraps a pipe or a terminal, and makes it non-blocking.
    pub fn new(end: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&end, true)?;
        // SAFETY: the descriptor is owned, so it stays open and the same for as long as it is registered.
        let end = unsafe { AsyncFd::register(end) };
        Ok(Self(end.map_err(io::Error::from)?))
    }

    /// Waits for output and returns its length in bytes. Zero means end of output: either every writer has closed the
    /// stream, or the process has exited (`ended`) and everything it wrote has been read. Processes that it left behind
    /// may still write more.
    pub async fn read(&self, buffer: &mut [u8], ended: &CancellationToken) -> usize {
        let read = tokio::select! {
            biased;
            read = self.0.async_io(Interest::READABLE, |end| Ok(rustix::io::read(end, &mut *buffer)?)) => read.ok(),
            () = ended.cancelled() => None,
        };

        // Reading from a terminal fails once the container has closed it. The last output may still be there, so try
        // once more.
        read.or_else(|| rustix::io::read(self.0.get_ref(), buffer).ok())
            .unwrap_or(0)
    }

    /// Writes all bytes, as fast as the process reads them.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = self
                .0
                .async_io(Interest::WRITABLE, |end| Ok(rustix::io::write(end, bytes)?))
                .await?;
            bytes = &bytes[written..];
        }
        Ok(())
    }
}

//! The console socket, at which the daemon attaches clients to the streams of a running container.
//!
//! The daemon connects to the socket in the container's directory and sends [`AttachOptions`]. It gets an
//! [`AttachReply`] with file descriptors: the container's stdin itself, pipes with copies of its output, and its
//! terminal. So the supervisor relays no input, and a daemon that exits leaves only closed pipes behind.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::WallTime;

use crate::clock::wall_now;
use crate::driver::container_ops::AttachOptions;
use crate::embedded::process::fd_passing;

/// Timeout for the daemon's request, which it sends immediately. The container's output is not read during the wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Upper bound on a request or a reply in bytes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256;

/// The reply to an attach request. A file descriptor comes with it for each field that is true, in their order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AttachReply {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) terminal: bool,
    /// The stored lines up to this time are not in the pipes.
    pub(crate) since: WallTime,
}

/// Returns the socket's path through `/proc/self/fd`, because the real path may be too long for a Unix socket.
pub(crate) fn socket_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}/console", directory.as_raw_fd()).into()
}

/// The descriptors by which clients write to the container.
pub struct Inputs {
    /// The write end of its input; `None` if that is not open.
    pub stdin: Option<OwnedFd>,
    /// True if only the first client gets stdin, so that the program sees EOF when that client leaves.
    pub is_once: bool,
    /// The master side of its terminal.
    pub terminal: Option<OwnedFd>,
}

/// The socket at which the daemon attaches clients.
pub struct Console {
    socket: UnixListener,
    inputs: Inputs,
}

impl Console {
    /// Listens in a container's directory.
    pub fn open(directory: &Path, inputs: Inputs) -> io::Result<Self> {
        let directory = File::open(directory)?;
        let _ = fs::remove_file(socket_path(&directory)); // left by an earlier attempt
        let socket = UnixListener::bind(socket_path(&directory))?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, inputs })
    }

    /// Returns the socket, which becomes readable when the daemon connects.
    pub fn listener(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Serves one attach request. `copy` opens a pipe with the future output of stdout (0) or stderr (1), if the
    /// container has that stream.
    pub fn accept(
        &mut self,
        mut copy: impl FnMut(usize, &AttachOptions) -> io::Result<Option<OwnedFd>>,
    ) -> io::Result<()> {
        let (daemon, _) = self.socket.accept()?;
        let options = read_request(&daemon)?;

        let stdin = match options.stdin {
            true if self.inputs.is_once => self.inputs.stdin.take(),
            true => duplicate(self.inputs.stdin.as_ref())?,
            false => None,
        };
        let stdout = if options.stdout {
            copy(0, &options)?
        } else {
            None
        };
        let stderr = if options.stderr {
            copy(1, &options)?
        } else {
            None
        };
        let terminal = duplicate(self.inputs.terminal.as_ref())?;

        let files = [stdin, stdout, stderr, terminal];
        let [stdin, stdout, stderr, terminal] = files.each_ref().map(Option::is_some);
        let reply = serde_json::to_vec(&AttachReply {
            stdin,
            stdout,
            stderr,
            terminal,
            since: wall_now(),
        })?;
        let files: Vec<OwnedFd> = files.into_iter().flatten().collect();
        fd_passing::send(&daemon, &reply, &files)
    }
}

fn duplicate(file: Option<&OwnedFd>) -> io::Result<Option<OwnedFd>> {
    file.map(OwnedFd::try_clone).transpose()
}

fn read_request(mut daemon: &UnixStream) -> io::Result<AttachOptions> {
    daemon.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut text = [0; MESSAGE_BYTES_MAX];
    let count = daemon.read(&mut text)?;
    Ok(serde_json::from_slice(&text[..count])?)
}

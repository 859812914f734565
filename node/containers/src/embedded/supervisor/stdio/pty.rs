//! Pseudoterminals of containers. Each comes from the container's own devpts, so that its programs find it by name.
//! Source: pty(7).

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{ioctl_tiocsctty, setsid};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};

use crate::embedded::process::fd_passing;

/// The device in a container that creates a pseudoterminal.
pub(crate) const PTMX: &str = "/dev/pts/ptmx";

/// Opens the program's end of a terminal.
pub(crate) fn open_peer(controller: &OwnedFd) -> io::Result<OwnedFd> {
    unlockpt(controller)?;
    Ok(ioctl_tiocgptpeer(
        controller,
        OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC,
    )?)
}

/// Connects all streams of a container's first process to a new terminal, and sends the master to the supervisor. This
/// runs in the container, before any code of the image.
pub(crate) fn set_up_terminal(supervisor: &UnixStream) -> io::Result<()> {
    let controller = open(
        PTMX,
        OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let terminal = open_peer(&controller)?;

    // This fails only if the process already leads a session, in which case it is not needed.
    let _ = setsid();
    ioctl_tiocsctty(&terminal)?;
    dup2_stdin(&terminal)
        .and(dup2_stdout(&terminal))
        .and(dup2_stderr(&terminal))?;

    fd_passing::send(supervisor, b"t", &[controller])
}

/// Returns what [`set_up_terminal`] has sent.
pub(crate) fn controller(container: &UnixStream) -> io::Result<OwnedFd> {
    let (_, mut files) = fd_passing::receive(container, &mut [0])?;
    files
        .pop()
        .ok_or_else(|| io::Error::other("the container has sent no terminal"))
}

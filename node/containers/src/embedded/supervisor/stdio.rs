//! The standard streams of a container: pipes and terminals, log files, and attached clients.

use std::io::{self, pipe};
use std::os::fd::OwnedFd;

use rustix::fs::fchown;
use rustix::process::Uid;

mod attached_clients;
pub mod console;
pub mod journald;
pub mod output;
pub(super) mod pty;
pub(super) mod setup;

/// Creates a pipe for a stream of a program that runs as this user; returns its reader and its writer. The user owns
/// it, because programs also open their streams by name, such as `/dev/stderr`. Source: runc, `fixStdioPermissions`.
pub fn pipe_for(uid: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = pipe()?;
    fchown(&writer, Some(Uid::from_raw(uid)), None)?;
    Ok((reader.into(), writer.into()))
}

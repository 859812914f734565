//! Opens the standard streams of a container's first program: pipes, or a terminal.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::console::{Console, Inputs};
use super::output::Streams;
use super::{journald, pipe_for, pty};
use crate::embedded::bundle::Bundle;

/// The container's ends.
pub(crate) struct ContainerEnds {
    /// Its input, output and error. A terminal replaces them.
    pub(crate) streams: [OwnedFd; 3],
    /// The socket over which it sends the master of its terminal, if it has one.
    pub(crate) terminal: Option<UnixStream>,
}

/// The supervisor's ends.
pub(crate) enum SupervisorEnds {
    Pipes {
        stdin: Option<OwnedFd>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    Terminal {
        socket: UnixStream,
        /// What the container writes before its terminal replaces its streams.
        stderr: OwnedFd,
    },
}

/// Opens both ends for a program that runs as the user `uid`.
pub(crate) fn open(bundle: &Bundle, uid: u32) -> io::Result<(ContainerEnds, SupervisorEnds)> {
    let (stderr, stderr_writer) = pipe_for(uid)?;
    if bundle.plan.spec.tty {
        let (socket, container) = UnixStream::pair()?;
        let container_ends = ContainerEnds {
            streams: [open_null()?, open_null()?, stderr_writer],
            terminal: Some(container),
        };
        return Ok((container_ends, SupervisorEnds::Terminal { socket, stderr }));
    }

    let (stdin_reader, stdin) = if bundle.plan.spec.open_stdin {
        let (reader, writer) = pipe_for(uid)?;
        (reader, Some(writer))
    } else {
        (File::open("/dev/null")?.into(), None)
    };
    let (stdout, stdout_writer) = pipe_for(uid)?;

    let container_ends = ContainerEnds {
        streams: [stdin_reader, stdout_writer, stderr_writer],
        terminal: None,
    };
    Ok((
        container_ends,
        SupervisorEnds::Pipes {
            stdin,
            stdout,
            stderr,
        },
    ))
}

fn open_null() -> io::Result<OwnedFd> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    Ok(null.into())
}

impl SupervisorEnds {
    /// Removes what is in the pipe for errors. Before the container's program runs, only its hooks write there.
    pub(crate) fn take_errors(&self) -> io::Result<String> {
        let (Self::Pipes { stderr, .. } | Self::Terminal { stderr, .. }) = self;
        let mut bytes = Vec::new();
        File::from(stderr.try_clone()?)
            .take(rustix::io::ioctl_fionread(stderr)?)
            .read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }

    /// Starts serving the streams of a container that has been created.
    pub(crate) fn serve(self, directory: &Path, bundle: &Bundle) -> io::Result<Streams> {
        let spec = &bundle.plan.spec;
        let (stdin, outputs, terminal) = match self {
            Self::Pipes {
                stdin,
                stdout,
                stderr,
            } => (stdin, (stdout, stderr), None),
            Self::Terminal { socket, stderr } => {
                let controller = pty::controller(&socket)?;
                let stdin = if spec.open_stdin {
                    Some(controller.try_clone()?)
                } else {
                    None
                };
                (stdin, (controller.try_clone()?, stderr), Some(controller))
            }
        };

        // A terminal cannot be half-closed.
        let inputs = Inputs {
            stdin,
            is_once: spec.is_stdin_once() && terminal.is_none(),
            terminal,
        };
        let console = Console::open(directory, inputs)?;
        let mut streams = Streams::new(directory, outputs, bundle.log, console)?;

        if let Some(fields) = journald::fields(bundle).map_err(io::Error::other)? {
            streams.copy_to(journald::open(&fields)?);
        }
        if spec.awaits_client() {
            streams.await_client(shoal_protocol::spec::container::AWAIT_CLIENT_MAX);
        }
        Ok(streams)
    }
}

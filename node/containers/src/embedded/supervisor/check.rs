//! `shoald check <directory>`: runs the health check of a container once, inside the container and with the same
//! restrictions as its own program: namespaces, cgroup, user, capabilities, environment and the seccomp filter.
//!
//! Exits with 0 if the check succeeded, and writes the check's output. This is a separate process, because entering a
//! container changes the process's namespaces, and because the supervisor must keep reading the container's output.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use shoal_control::task::health::{OUTPUT_BYTES_MAX, Policy};

use super::error::SuperviseError;
use super::nsenter::{ExecSpec, enter};
use super::rootfs::Root;
use super::stdio::pipe_for;
use super::{reap, runtime_spec};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::process::sealed_exe::SealedExe;

/// The hidden subcommand of `shoald`.
pub const SUBCOMMAND: &str = "check";

/// Why a health check could not be run.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("the container has no health check")]
    NoHealthCheck,
    #[error("the container was never started")]
    NeverStarted,
    #[error("the container has exited")]
    Exited,
    #[error(transparent)]
    Enter(#[from] SuperviseError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Runs the subcommand. Must be called before any other thread is started.
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let (Some(directory), None) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: shoald {SUBCOMMAND} DIRECTORY");
        return ExitCode::from(2);
    };

    let (succeeded, output) = run(&BundleDir(PathBuf::from(directory)))
        .unwrap_or_else(|error| (false, error.to_string().into_bytes()));

    // The supervisor may have exited with the container.
    let _ = io::stdout().write_all(&output);
    if succeeded {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the check. Returns whether it succeeded, and its output.
fn run(directory: &BundleDir) -> Result<(bool, Vec<u8>), CheckError> {
    SealedExe::current()?; // a container could modify a binary that is not a sealed copy
    let bundle = directory.bundle()?;
    let policy = bundle.health.as_ref().ok_or(CheckError::NoHealthCheck)?;

    let deadline = Instant::now() + policy.timeout;
    let (pid, output) = spawn(directory, &bundle, policy)?;
    Ok(watch(pid, output, deadline, policy.timeout)?)
}

/// Starts the check. Returns its process and the read end of its output pipe.
fn spawn(
    directory: &BundleDir,
    bundle: &Bundle,
    policy: &Policy,
) -> Result<(Pid, File), CheckError> {
    let mut process = runtime_spec::process(directory)?;
    process.set_args(Some(policy.command.clone()));

    let init = directory
        .state()?
        .ok_or(CheckError::NeverStarted)?
        .container;
    let container = init.open()?.ok_or(CheckError::Exited)?;

    let null = Root::of_process(init.pid)?.null()?;
    let (output, writer) = pipe_for(process.user().uid())?;
    let streams = [null.into(), writer.try_clone()?, writer];

    let env = process.env().clone().unwrap_or_default();
    let spec = ExecSpec {
        program: policy.command[0].clone(),
        env,
        process,
        streams,
    };
    let pid = enter(bundle, &container, spec)?;
    Ok((pid, output.into()))
}

/// Waits for the check to exit. At the deadline, kills it with everything that it started.
fn watch(
    pid: Pid,
    mut output: File,
    deadline: Instant,
    limit: Duration,
) -> io::Result<(bool, Vec<u8>)> {
    let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
    rustix::io::ioctl_fionbio(&output, true)?;

    let mut captured = Vec::new();
    let mut is_open = true;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            // The check is the leader of a session. It may have exited by itself just now.
            let _ = kill_process_group(pid, Signal::KILL);
            reap(pid)?;
            return Ok((
                false,
                format!("Health check exceeded timeout ({limit:?})").into_bytes(),
            ));
        }

        let mut waiting = vec![PollFd::from_borrowed_fd(pidfd.as_fd(), PollFlags::IN)];
        if is_open {
            waiting.push(PollFd::from_borrowed_fd(output.as_fd(), PollFlags::IN));
        }
        match poll(&mut waiting, Timespec::try_from(remaining).ok().as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let has_exited = !waiting[0].revents().is_empty();
        drop(waiting);

        is_open = is_open && read_output(&mut output, &mut captured);
        if has_exited {
            return Ok((reap(pid)? == 0, captured));
        }
    }
}

/// Reads the available output and keeps its beginning. Returns true if more may come.
fn read_output(output: &mut File, captured: &mut Vec<u8>) -> bool {
    let mut buffer = [0; 4096];
    loop {
        match output.read(&mut buffer) {
            Ok(0) => return false,
            Ok(count) => {
                let capacity = OUTPUT_BYTES_MAX - captured.len();
                captured.extend_from_slice(&buffer[..count.min(capacity)]);
                if capacity == 0 {
                    return true; // a check that writes endlessly must not delay its timeout
                }
            }
            Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
        }
    }
}

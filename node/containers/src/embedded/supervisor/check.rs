//! Runs the health check of a container once, inside the container and with the same restrictions as its own program:
//! namespaces, cgroup, user, capabilities, environment and the seccomp filter.
//!
//! A child of the supervisor does that, because entering a container changes the process's namespaces, and because the
//! supervisor must keep reading the container's output. The child executes no new binary: loading `shoald` again would
//! cost more than most checks.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read, Write, pipe};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::panic::catch_unwind;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use shoal_control::task::health::{OUTPUT_BYTES_MAX, Policy};

use super::error::SuperviseError;
use super::nsenter::{ExecSpec, enter, reset_signals};
use super::rootfs::Root;
use super::stdio::pipe_for;
use super::{reap, runtime_spec};
use crate::embedded::bundle::{Bundle, BundleDir};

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

/// Forks the process that runs a check. Returns it with its output. It exits with 0 if the check succeeded.
///
/// Must be called in a process with one thread.
pub fn start(directory: &BundleDir) -> io::Result<(Pid, PipeReader)> {
    let (output, writer) = pipe()?;

    // SAFETY: this process has one thread, so its child may call any function.
    match unsafe { libc::fork() } {
        0 => {
            let succeeded = catch_unwind(|| run_in_child(directory, writer)).unwrap_or(false);
            // SAFETY: this runs no destructor of the supervisor's values, whose descriptors are closed.
            unsafe { libc::_exit(i32::from(!succeeded)) }
        }
        -1 => Err(io::Error::last_os_error()),
        pid => Ok((
            Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidData)?,
            output,
        )),
    }
}

/// Runs the check and writes its output. Returns whether it succeeded.
fn run_in_child(directory: &BundleDir, mut writer: PipeWriter) -> bool {
    reset_signals();
    let result = close_others(&writer)
        .map_err(CheckError::from)
        .and_then(|()| run(directory));
    let (succeeded, output) =
        result.unwrap_or_else(|error| (false, error.to_string().into_bytes()));

    // The supervisor may have exited with the container.
    let _ = writer.write_all(&output);
    succeeded
}

/// Closes the supervisor's files, which a container that may trace could otherwise reach through the check's process.
fn close_others(kept: &PipeWriter) -> io::Result<()> {
    // Standard input is `/dev/null`, and standard error the supervisor's log.
    rustix::stdio::dup2_stderr(io::stdin())?;

    let entries = fs::read_dir("/proc/self/fd")?.collect::<io::Result<Vec<_>>>()?;
    let open = entries
        .into_iter()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for descriptor in Vec::<RawFd>::from_iter(open) {
        if descriptor > libc::STDERR_FILENO && descriptor != kept.as_raw_fd() {
            // SAFETY: the values that own these descriptors are never used again in this process.
            unsafe { libc::close(descriptor) };
        }
    }
    Ok(())
}

/// Runs the check. Returns whether it succeeded, and its output.
fn run(directory: &BundleDir) -> Result<(bool, Vec<u8>), CheckError> {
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

//! The executor for libcontainer: installs the seccomp filter, drops capabilities and executes the container's program.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use libcontainer::oci_spec::runtime::{LinuxCapabilities, Spec};
use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};

use super::init;
use super::nsenter::{reset_signals, restrict};
use super::security::seccomp::Filters;
use super::stdio::pty::set_up_terminal;
use crate::driver::secret_variables;

/// Drops privileges, and executes the program when the container is started. A successful exec closes `error_pipe`
/// without writing to it.
#[derive(Clone)]
pub struct FilteringExecutor {
    /// Path of the program inside the container.
    pub program: String,
    /// Program and arguments as the program sees them.
    pub args: Vec<String>,
    /// The whole environment, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// True if this process remains as the container's init process, and the program becomes its child.
    pub is_init: bool,
    /// The AppArmor profile, which an init process has to apply by itself.
    pub profile: Option<String>,
    pub filters: Filters,
    pub capabilities: LinuxCapabilities,
    /// Receives the errno if the program cannot be executed; close-on-exec.
    pub error_pipe: Arc<File>,
    /// Receives the master side of the terminal, if the program needs one.
    pub terminal: Option<Arc<UnixStream>>,
}

/// Reads the other end of [`FilteringExecutor::error_pipe`]. Returns once the program is running, or with the error of
/// execve(2).
pub fn await_exec(mut error_pipe: impl Read) -> io::Result<()> {
    let mut errno = [0; size_of::<i32>()];
    match error_pipe.read_exact(&mut errno) {
        Ok(()) => Err(io::Error::from_raw_os_error(i32::from_ne_bytes(errno))),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Err(error) => Err(error),
    }
}

impl Executor for FilteringExecutor {
    fn exec(&self, _spec: &Spec) -> Result<(), ExecutorError> {
        let mut command = Command::new(&self.program);
        command
            .args(&self.args[1..])
            .arg0(&self.args[0])
            .env_clear();

        reset_signals();
        let forked = if self.is_init {
            init::fork_program(self.error_pipe.as_fd(), self.profile.as_deref())
        } else {
            Ok(())
        };
        let error = match forked.and_then(|()| secret_variables::resolve_inside(&self.env)) {
            // This returns only on failure.
            Ok(env) => command
                .envs(env.iter().filter_map(|variable| variable.split_once('=')))
                .exec(),
            Err(error) => error,
        };

        let errno = error.raw_os_error().unwrap_or(libc::EINVAL);
        let _ = (&*self.error_pipe).write_all(&errno.to_ne_bytes());
        if self.is_init {
            // SAFETY: this only exits the process. The runtime must not continue, because its descriptors are closed.
            unsafe { libc::_exit(libc::EXIT_FAILURE) };
        }
        Err(ExecutorError::Other(format!(
            "exec {}: {error}",
            self.program
        )))
    }

    /// Opens the terminal and drops privileges. This is called after the change of user and before the container counts
    /// as created.
    fn validate(&self, _spec: &Spec) -> Result<(), ExecutorValidationError> {
        // libcontainer calls this link `/dev/kcore`, and runc `/dev/core`. Some kernels have no such file.
        let _ = fs::rename("/dev/kcore", "/dev/core");

        if let Some(supervisor) = &self.terminal {
            set_up_terminal(supervisor)
                .map_err(|error| validation_error("open a terminal", error))?;
        }
        restrict(&self.capabilities, &self.filters)
            .map_err(|error| validation_error("drop privileges", error))
    }

    /// Does nothing, because `exec` passes the whole environment.
    fn setup_envs(&self, _envs: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}

fn validation_error(action: &str, error: io::Error) -> ExecutorValidationError {
    ExecutorValidationError::ArgValidationError(format!("failed to {action}: {error}"))
}

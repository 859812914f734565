//! Handles SIGTERM for the supervisor, as at a shutdown of the host: stops the container gracefully first.
//!
//! Init systems signal all processes at once, including those in the container, and kill the rest after a timeout
//! (systemd: 90 s). If the unit `shoal-containers` is installed, it has already stopped the containers.

use std::io::{self, PipeReader, Read, pipe};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};

use crate::embedded::bundle::Bundle;
use crate::embedded::{cgroup, process};

/// Upper bound on the stop timeout. Every init system times out much earlier.
const GRACE_MAX: Duration = Duration::from_hours(24);
/// Interval at which the kill is repeated while the container has not exited.
const KILL_INTERVAL: Duration = Duration::from_secs(1);

/// A handler for SIGTERM that stops a container.
pub struct Termination {
    /// Has one byte for each signal received.
    signals: PipeReader,
    cgroup: String,
    stop_signal: Signal,
    stop_grace: Duration,
    /// When the container is killed; `None` before SIGTERM.
    deadline: Option<Instant>,
}

impl Termination {
    /// Installs the handler for SIGTERM. A container that is started later does not inherit it.
    pub fn new(bundle: &Bundle) -> io::Result<Self> {
        let (signals, writer) = pipe()?;
        signal_hook::low_level::pipe::register(Signal::TERM.as_raw(), writer)?;
        Ok(Self {
            signals,
            cgroup: bundle.cgroup.clone(),
            stop_signal: process::signal(bundle.stop_signal),
            stop_grace: bundle.plan.stop_grace,
            deadline: None,
        })
    }

    /// Returns a descriptor that becomes readable on SIGTERM.
    pub fn requested(&self) -> BorrowedFd<'_> {
        self.signals.as_fd()
    }

    /// Returns true after SIGTERM.
    pub fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns the time until [`Termination::enforce`] is due; `None` before SIGTERM.
    pub fn timeout(&self) -> Option<Duration> {
        self.deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Consumes one SIGTERM, and sends the container its stop signal. `container` is the pidfd of its first process.
    pub fn begin(&mut self, container: BorrowedFd<'_>) -> io::Result<()> {
        self.signals.read_exact(&mut [0])?;
        if self.deadline.is_none() {
            self.deadline = Some(Instant::now() + self.stop_grace.min(GRACE_MAX));
            pidfd_send_signal(container, self.stop_signal)?;
            cgroup::thaw(&self.cgroup)?;
        }
        Ok(())
    }

    /// Kills the container after its stop timeout. This uses the cgroup, because a process can disable the parent-death
    /// signal.
    pub fn enforce(&mut self) {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            let _ = cgroup::kill(&self.cgroup);
            self.deadline = Some(now + KILL_INTERVAL);
        }
    }
}

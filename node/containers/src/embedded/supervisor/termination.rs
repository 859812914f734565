//! Handles a request to end the supervisor, as at a shutdown of the machine: the container is asked to end first, and
//! has its grace for that.
//!
//! Init systems ask every process at once, also those in the container, and kill what is left after a while: systemd
//! after 90 s. Where the unit `shoal-containers` is installed, containers have ended before that.

use std::io::{self, PipeReader, Read, pipe};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};

use crate::embedded::bundle::Bundle;
use crate::embedded::{cgroup, process};

/// Upper bound on the grace. Any init system has lost patience long before.
const GRACE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Time after which a container that is still there is killed again.
const KILL_INTERVAL: Duration = Duration::from_secs(1);

/// A handler for SIGTERM that ends a container.
pub struct Termination {
    /// Has one byte for each signal received.
    signals: PipeReader,
    cgroup: String,
    stop_signal: Signal,
    stop_grace: Duration,
    /// When the container is killed; `None` as long as nobody has asked this process to end.
    deadline: Option<Instant>,
}

impl Termination {
    /// Starts to handle SIGTERM. A container that is started later does not inherit this.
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

    /// Returns a descriptor that becomes readable when this process is asked to end.
    pub fn requested(&self) -> BorrowedFd<'_> {
        self.signals.as_fd()
    }

    /// Returns true if this process was asked to end.
    pub fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns the time after which [`Termination::enforce`] has something to do; `None` if nobody has asked this
    /// process to end.
    pub fn timeout(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Takes a request, and passes it on to the container with the container's own stop signal. `container` is a handle
    /// of its first process.
    pub fn begin(&mut self, container: BorrowedFd<'_>) -> io::Result<()> {
        self.signals.read_exact(&mut [0])?;
        if self.deadline.is_none() {
            self.deadline = Some(Instant::now() + self.stop_grace.min(GRACE_MAX));
            pidfd_send_signal(container, self.stop_signal)?;
            cgroup::thaw(&self.cgroup)?;
        }
        Ok(())
    }

    /// Kills the container if its grace is over. This uses the control group, because a process can ignore signals,
    /// even the one at the death of its parent.
    pub fn enforce(&mut self) {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            let _ = cgroup::kill(&self.cgroup);
            self.deadline = Some(now + KILL_INTERVAL);
        }
    }
}

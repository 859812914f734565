//! The health of one container: starts its checks when they are due, and stores the results.
//!
//! This module makes no decisions: [`Checks`] determines when a check is due and what follows from its result. The
//! state is in the supervisor, so checks continue while the daemon is down.

use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use shoal_control::task::health::{Checks, OUTPUT_BYTES_MAX, Policy};
use shoal_fs::write_json;
use shoal_protocol::{Time, WallTime};

use super::{check, reap};
use crate::clock::wall_now;
use crate::embedded::bundle::{BundleDir, CHECK_LOG_MAX, CheckRecord, HealthRecord};
use crate::embedded::cgroup;

/// Time after a check's own timeout at which its process is killed. Normally the process enforces the timeout itself.
const KILL_MARGIN: Duration = Duration::from_secs(5);

/// Polling interval while the container is paused.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The health checks of a running container.
pub struct Monitor {
    directory: BundleDir,
    cgroup: String,
    /// No check starts before this time, because the container was paused.
    not_before: Time,
    policy: Policy,
    checks: Checks,
    /// The instant from which [`Time`] counts here.
    origin: Instant,
    running: Option<RunningCheck>,
    /// The results, as they are stored.
    record: HealthRecord,
}

struct RunningCheck {
    child: Pid,
    output: PipeReader,
    text: Vec<u8>,
    began: Time,
    began_wall: WallTime,
}

impl Monitor {
    /// Starts the checks of a container that was just started.
    pub fn new(directory: &BundleDir, cgroup: &str, policy: &Policy) -> Self {
        Self {
            directory: directory.clone(),
            cgroup: cgroup.to_owned(),
            not_before: Time(0),
            policy: policy.clone(),
            checks: Checks::new(policy, Time(0)),
            origin: Instant::now(),
            running: None,
            record: HealthRecord::starting(),
        }
    }

    /// Returns a descriptor that becomes readable when [`Monitor::tick`] has work; `None` if no check is running.
    pub fn poll_fds(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref().map(|running| running.output.as_fd())
    }

    /// Returns the time after which [`Monitor::tick`] has work even if the descriptor stays idle.
    pub fn timeout(&self) -> Duration {
        let due = match &self.running {
            Some(running) => self.deadline(running),
            None => self.due(),
        };
        due.since(self.now())
    }

    /// Starts a check that is due, or reads the output of the running one and stores its result if it has exited.
    pub fn tick(&mut self) {
        if let Some(running) = self.running.take() {
            self.poll_check(running);
        } else if self.now() >= self.due() {
            self.start_check();
        }
    }

    /// Reads the output of a check, and records its result if it has exited or is overdue.
    fn poll_check(&mut self, mut running: RunningCheck) {
        if running.read_output() {
            if self.now() < self.deadline(&running) {
                self.running = Some(running);
                return;
            }
            let _ = kill_process(running.child, Signal::KILL);
        }

        // The process exits with 0 or 1 unless it was killed.
        let code = reap(running.child).ok().filter(|code| *code <= 1);
        let check = CheckRecord {
            began: running.began_wall,
            ended: wall_now(),
            code: code.unwrap_or(-1),
            output: String::from_utf8_lossy(&running.text).into_owned(),
        };
        // A check in a paused container says nothing about its program.
        if !cgroup::is_frozen(&self.cgroup) {
            self.record_result(running.began, check);
        }
    }

    /// Starts a check, or postpones it if the container is paused.
    fn start_check(&mut self) {
        if cgroup::is_frozen(&self.cgroup) {
            self.not_before = self.now() + PAUSED_POLL_INTERVAL;
            return;
        }

        let began = self.now();
        match RunningCheck::spawn(&self.directory, began) {
            Ok(running) => self.running = Some(running),
            Err(error) => {
                let check = CheckRecord {
                    began: wall_now(),
                    ended: wall_now(),
                    code: -1,
                    output: format!("failed to run the health check: {error}"),
                };
                self.record_result(began, check);
            }
        }
    }

    fn due(&self) -> Time {
        self.checks.due().max(self.not_before)
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    fn deadline(&self, running: &RunningCheck) -> Time {
        running.began + self.policy.timeout.saturating_add(KILL_MARGIN)
    }

    fn record_result(&mut self, began: Time, check: CheckRecord) {
        self.checks
            .record_result(&self.policy, began, check.code == 0, self.now());
        let status = self.checks.status();
        if self.record.status != status {
            self.record.status = status;
            self.record.output = check.output.clone();
        }

        self.record.failures = self.checks.failures();
        self.record.totals.all += 1;
        self.record.totals.failed += u64::from(check.code != 0);
        self.record.log.push(check);
        let excess = self.record.log.len().saturating_sub(CHECK_LOG_MAX);
        self.record.log.drain(..excess);

        // This fails on a full disk, in which case the next check writes the record.
        let _ = write_json(&self.directory.path("health.json"), &self.record);
    }
}

impl RunningCheck {
    fn spawn(directory: &BundleDir, began: Time) -> io::Result<Self> {
        let (child, output) = check::start(directory)?;
        if let Err(error) = rustix::io::ioctl_fionbio(&output, true) {
            kill_and_reap(child);
            return Err(error.into());
        }

        Ok(Self {
            child,
            output,
            text: Vec::new(),
            began,
            began_wall: wall_now(),
        })
    }

    /// Reads the available output. Returns true if more will come: the process keeps its output open until it exits.
    fn read_output(&mut self) -> bool {
        let mut buffer = [0; OUTPUT_BYTES_MAX];
        loop {
            match self.output.read(&mut buffer) {
                Ok(0) => return false,
                Ok(count) => {
                    let capacity = OUTPUT_BYTES_MAX.saturating_sub(self.text.len());
                    self.text.extend_from_slice(&buffer[..count.min(capacity)]);
                }
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            }
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            kill_and_reap(running.child);
        }
    }
}

fn kill_and_reap(child: Pid) {
    let _ = kill_process(child, Signal::KILL);
    let _ = reap(child);
}

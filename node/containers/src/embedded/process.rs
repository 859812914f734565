//! Tracks processes that outlive the daemon by pidfd: identifies them despite PID reuse, signals them, and waits for
//! their exit although they are not its children.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, Ready};

pub mod fd_passing;
pub mod sealed_exe;

/// The identity of a process, which stays unique when its PID is reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Process ID, as the node sees it.
    pub pid: u32,
    /// Start time in clock ticks since the boot.
    pub start_ticks: u64,
    /// The kernel's identifier of that boot.
    pub boot: String,
}

impl ProcessId {
    /// Identifies the process that currently has this PID.
    pub fn from_pid(pid: u32) -> io::Result<Self> {
        Ok(Self {
            pid,
            start_ticks: start_ticks(pid)?,
            boot: boot_id()?,
        })
    }

    /// Opens the process; `None` if it has exited.
    pub fn open(&self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            // The PID may belong to a thread by now, for which older kernels return EINVAL and newer ones ENOENT.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        // Checked after opening: if the right process has the PID now, it is also the one that was opened.
        let is_same = boot_id()? == self.boot
            && start_ticks(self.pid).is_ok_and(|ticks| ticks == self.start_ticks);
        Ok(is_same.then_some(handle))
    }

    /// Returns true if the process has not exited.
    pub fn is_alive(&self) -> io::Result<bool> {
        Ok(self.open()?.is_some() && !is_zombie(self.pid))
    }

    /// Sends a signal. Returns false if the process has exited.
    pub fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(handle) = self.open()? else {
            return Ok(false);
        };
        match pidfd_send_signal(&handle, signal) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the process has exited.
    pub async fn exited(&self) -> io::Result<()> {
        let Some(handle) = self.open()? else {
            return Ok(());
        };

        // SAFETY: the descriptor is owned, so it stays open and the same for as long as it is registered.
        let handle = unsafe { AsyncFd::register_with_interest(handle, Interest::READABLE) }
            .map_err(io::Error::from)?;
        loop {
            let mut guard = handle.ready(Interest::READABLE).await?;
            if guard.ready().is_readable() {
                return Ok(());
            }
            guard.clear_ready_matching(Ready::READABLE);
        }
    }

    /// Waits at most `limit` for the process to exit. Returns true if it has exited.
    pub async fn exits_within(&self, limit: Duration) -> io::Result<bool> {
        match tokio::time::timeout(limit, self.exited()).await {
            Ok(result) => result.map(|()| true),
            Err(_) => Ok(false),
        }
    }
}

/// Returns the fields of `/proc/PID/stat` after the command name. The name may contain any character, so it ends at
/// the last parenthesis. Source: proc_pid_stat(5).
fn stat_fields(pid: u32) -> io::Result<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = text.rsplit_once(')').ok_or(io::ErrorKind::InvalidData)?;
    Ok(rest.split_whitespace().map(str::to_owned).collect())
}

fn start_ticks(pid: u32) -> io::Result<u64> {
    const STARTTIME: usize = 22 - 3;
    stat_fields(pid)?
        .get(STARTTIME)
        .and_then(|field| field.parse().ok())
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))
}

fn is_zombie(pid: u32) -> bool {
    stat_fields(pid).is_ok_and(|fields| fields.first().is_some_and(|state| state == "Z"))
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// Parses a signal as Docker does: `SIGTERM`, `term`, `15`, `RTMIN+3`.
pub fn parse_signal(text: &str) -> Option<i32> {
    const NAMES: [(&str, i32); 31] = [
        ("HUP", 1),
        ("INT", 2),
        ("QUIT", 3),
        ("ILL", 4),
        ("TRAP", 5),
        ("ABRT", 6),
        ("BUS", 7),
        ("FPE", 8),
        ("KILL", 9),
        ("USR1", 10),
        ("SEGV", 11),
        ("USR2", 12),
        ("PIPE", 13),
        ("ALRM", 14),
        ("TERM", 15),
        ("STKFLT", 16),
        ("CHLD", 17),
        ("CONT", 18),
        ("STOP", 19),
        ("TSTP", 20),
        ("TTIN", 21),
        ("TTOU", 22),
        ("URG", 23),
        ("XCPU", 24),
        ("XFSZ", 25),
        ("VTALRM", 26),
        ("PROF", 27),
        ("WINCH", 28),
        ("IO", 29),
        ("PWR", 30),
        ("SYS", 31),
    ];
    // The C library reserves the real-time signals below these.
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;

    let name = text.trim().to_ascii_uppercase();
    let name = name.trim_prefix("SIG");
    let number = if let Ok(number) = name.parse::<i32>() {
        number
    } else if let Some(offset) = name.strip_prefix("RTMIN") {
        RTMIN + parse_offset(offset, '+')?
    } else if let Some(offset) = name.strip_prefix("RTMAX") {
        RTMAX - parse_offset(offset, '-')?
    } else {
        let (_, number) = NAMES.iter().find(|(known, _)| *known == name)?;
        *number
    };

    let is_valid = (1..=31).contains(&number) || (RTMIN..=RTMAX).contains(&number);
    is_valid.then_some(number)
}

/// Parses what follows `RTMIN` or `RTMAX`: nothing, or `sign` and a number.
fn parse_offset(text: &str, sign: char) -> Option<i32> {
    if text.is_empty() {
        return Some(0);
    }
    let offset: u8 = text.strip_prefix(sign)?.parse().ok()?;
    Some(offset.into())
}

/// Returns the signal for a number from [`parse_signal`].
pub fn signal(number: i32) -> Signal {
    if let Some(signal) = Signal::from_named_raw(number) {
        return signal;
    }

    let number = if (34..=64).contains(&number) {
        number
    } else {
        libc::SIGTERM
    };
    // SAFETY: pidfd_send_signal only passes the signal on to the kernel, which checks the number. `parse_signal`
    // refuses the numbers that the C library reserves for itself.
    unsafe { Signal::from_raw_unchecked(number) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_read_as_docker_reads_them() {
        for (text, want) in [
            ("SIGTERM", Some(15)),
            ("int", Some(2)),
            ("9", Some(9)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-1", Some(63)),
            ("RTMIN", Some(34)),
            ("0", None),
            ("32", None),
            ("65", None),
            ("SIGRTMIN+40", None),
            ("RTMIN+2147483647", None),
            ("RTMAX--2147483647", None),
            ("SIGWHAT", None),
            ("", None),
        ] {
            assert_eq!(parse_signal(text), want, "{text}");
        }
    }

    #[test]
    fn a_reused_pid_is_another_process() {
        let me = ProcessId::from_pid(std::process::id()).unwrap();
        assert!(me.is_alive().unwrap());
        let other_start = ProcessId {
            start_ticks: me.start_ticks + 1,
            ..me.clone()
        };
        let other_boot = ProcessId {
            boot: "another".to_owned(),
            ..me
        };
        assert!(!other_start.is_alive().unwrap());
        assert!(!other_boot.is_alive().unwrap());
    }

    #[tokio::test]
    async fn the_end_of_a_process_is_seen() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let identity = ProcessId::from_pid(child.id()).unwrap();
        assert!(
            !identity
                .exits_within(Duration::from_millis(20))
                .await
                .unwrap()
        );
        assert!(identity.signal(Signal::KILL).unwrap());
        assert!(
            identity
                .exits_within(Duration::from_secs(10))
                .await
                .unwrap()
        );
        child.wait().unwrap();
        assert!(!identity.signal(Signal::KILL).unwrap());
    }

    #[test]
    fn a_process_whose_id_belongs_to_a_thread_now_has_ended() {
        let of_thread = || {
            let pid = rustix::thread::gettid()
                .as_raw_nonzero()
                .get()
                .unsigned_abs();
            ProcessId {
                pid,
                start_ticks: 1,
                boot: "an earlier one".to_owned(),
            }
            .is_alive()
        };
        assert!(!std::thread::spawn(of_thread).join().unwrap().unwrap());
    }
}

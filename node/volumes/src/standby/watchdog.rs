//! The watchdog: a process that kills the writers of a volume when its lease expires.
//!
//! It outlives the daemon, so the lease is enforced even if the daemon hangs, is suspended or dies, and the next daemon
//! continues to renew it. Each line from the daemon is an [`Order`], and the response is one byte: 1 if any volume has
//! a deadline.
//!
//! Writers are killed rather than frozen, because a thawed writer would respond to the requests that queued meanwhile.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use shoal_containers::driver::volumes::VolumeWriter;
use shoal_containers::embedded::cgroup;
use shoal_control::storage::volumes::fence::{Deadlines, VolumeLeases};
use shoal_protocol::Time;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// The daemon's subcommand for the watchdog. Its standard input is a listening socket.
pub const SUBCOMMAND: &str = "watchdog";

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time for which the watchdog keeps running without a daemon and without writers. An engine may still be starting a
/// writer.
const LINGER: Duration = Duration::from_secs(2);

/// The leases and writers that the daemon knows. A watchdog may receive this from a later version than its own.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) leases: VolumeLeases,
    /// `None` if the daemon has not listed them yet.
    pub(super) writers: Option<Vec<VolumeWriter>>,
}

struct State {
    deadlines: Deadlines,
    writers: Vec<VolumeWriter>,
    /// `None` while a daemon is connected.
    alone_since: Option<Instant>,
}

/// Returns the time on the clock that the daemon's decisions use, which keeps running while the machine is suspended.
pub(super) fn now() -> Time {
    let since_boot = Duration::try_from(clock_gettime(ClockId::Boottime));
    Time(0) + since_boot.unwrap_or_default()
}

/// Runs the watchdog until it has neither a daemon nor a writer to watch.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(&format!("{error}; it is for the daemon's own use"));
            ExitCode::FAILURE
        }
    }
}

fn run() -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr()?;

    // A service manager may send these to all processes of the daemon.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }

    let state = Arc::new(Mutex::new(State {
        deadlines: Deadlines::default(),
        writers: Vec::new(),
        alone_since: Some(Instant::now()),
    }));
    let served = state.clone();
    std::thread::Builder::new().spawn(move || serve(&listener, &served))?;

    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let state = state.lock();
        state.kill_expired();
        if state.may_exit() {
            return Ok(());
        }
    }
}

fn serve(listener: &UnixListener, state: &Mutex<State>) {
    for daemon in listener.incoming() {
        state.lock().alone_since = None;
        if let Err(error) = daemon.and_then(|daemon| receive_orders(&daemon, state)) {
            log(&format!("lost the daemon: {error}"));
            std::thread::sleep(CHECK_INTERVAL);
        }
        state.lock().alone_since = Some(Instant::now());
    }
}

fn receive_orders(mut daemon: &UnixStream, state: &Mutex<State>) -> io::Result<()> {
    for line in BufReader::new(daemon).lines() {
        let Order { leases, writers } = serde_json::from_str(&line?)?;

        let mut state = state.lock();
        state.deadlines.update(&leases, now());
        if let Some(writers) = writers {
            state.writers = writers;
        }
        let is_armed = state.deadlines != Deadlines::default();
        drop(state);

        daemon.write_all(&[u8::from(is_armed)])?;
    }
    Ok(())
}

impl State {
    fn kill_expired(&self) {
        let now = now();
        let mut messages = Vec::new();
        for writer in &self.writers {
            let mut volumes = writer.volumes.iter();
            let Some(volume) = volumes.find(|volume| self.deadlines.has_passed(volume, now)) else {
                continue;
            };
            let Some(group) = running_cgroup(writer) else {
                continue;
            };
            messages.push(match cgroup::kill(&group) {
                Ok(()) => format!("killed {group}: the lease of volume {volume} has expired"),
                Err(error) => {
                    format!("failed to kill {group}, which writes to volume {volume}: {error}")
                }
            });
        }

        // Logging may block, so it comes last.
        for message in &messages {
            log(message);
        }
    }

    /// Returns true once no daemon has been connected for [`LINGER`], and no watched writer is running.
    fn may_exit(&self) -> bool {
        if self
            .alone_since
            .is_none_or(|since| since.elapsed() < LINGER)
        {
            return false;
        }

        !self.writers.iter().any(|writer| {
            let is_watched = writer
                .volumes
                .iter()
                .any(|volume| self.deadlines.contains(volume));
            is_watched && running_cgroup(writer).is_some()
        })
    }
}

fn running_cgroup(writer: &VolumeWriter) -> Option<String> {
    let group = cgroup::find_by_name(&writer.cgroup_name)?;
    let is_empty = cgroup::processes(&group).is_ok_and(|processes| processes.is_empty());
    (!is_empty).then_some(group)
}

/// Unlike `eprintln!`, this does not panic if the daemon's log was closed when the daemon exited.
fn log(message: &str) {
    let _ = writeln!(io::stderr(), "shoald {SUBCOMMAND}: {message}");
}

//! Freezes the writers of volumes for a bounded time.
//!
//! A helper process both freezes and thaws, so the bound holds even if the daemon hangs, is suspended or dies. If the
//! helper dies, the daemon thaws; if both die, the next daemon does.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use shoal_containers::embedded::cgroup;

use crate::error::Context;

/// The daemon's subcommand for the helper. Its arguments are the limit in milliseconds, and the cgroups.
pub const SUBCOMMAND: &str = "freeze";

/// The file that lists the frozen cgroups, one per line. It is not synced, as nothing stays frozen after a power loss.
const FILE: &str = "frozen";

/// The helper's exit code if the time limit expired before the daemon had finished.
const EXPIRED: u8 = 3;

/// Runs the helper: freezes, writes a byte, and thaws when its input is closed or the time limit expires.
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(limit) = arguments.next().and_then(|limit| limit.parse::<u32>().ok()) else {
        eprintln!("shoald: {SUBCOMMAND} is for the daemon's own use");
        return ExitCode::from(2);
    };
    let groups: Vec<String> = arguments.collect();

    let deadline = Instant::now() + Duration::from_millis(limit.into());
    let held = hold(&groups, deadline);
    match thaw(groups.iter().map(String::as_str)).and(held) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => ExitCode::from(EXPIRED),
        Err(error) => {
            eprintln!("shoald: failed to freeze containers for a standby copy: {error}");
            ExitCode::FAILURE
        }
    }
}

fn hold(groups: &[String], deadline: Instant) -> io::Result<()> {
    // A service manager may send these to all processes of the daemon.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }

    // The input is closed when the daemon has finished, or has died.
    let (sender, released) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || sender.send(io::stdin().read_to_end(&mut Vec::new())))?;

    for group in groups {
        cgroup::freeze_until(group, deadline)?;
    }
    io::stdout().write_all(b"\n")?;

    match released.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        Ok(_) => Ok(()),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Thaws all groups, even after a failure. Returns the first error.
fn thaw<'a>(groups: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let mut result = Ok(());
    for group in groups {
        let thawed = cgroup::thaw(group);
        result = result.and(thawed);
    }
    result
}

/// Thaws the containers that are listed in the file in `directory`.
pub(super) fn thaw_listed(directory: &Path) {
    if let Ok(groups) = fs::read_to_string(directory.join(FILE)) {
        tracing::debug!("thawing the containers that a previous daemon left frozen");
        thaw_and_forget(groups.lines(), directory);
    }
}

fn thaw_and_forget<'a>(groups: impl Iterator<Item = &'a str>, directory: &Path) {
    if let Err(error) = thaw(groups) {
        tracing::error!(%error, "failed to thaw containers after a standby copy; use 'docker unpause'");
        return;
    }
    let _ = fs::remove_file(directory.join(FILE)); // the file is missing if the disk was full
}

/// Frozen containers. They are thawed when this is dropped.
pub(super) struct Frozen {
    /// `None` if there was nothing to freeze.
    helper: Option<Child>,
    groups: Vec<String>,
    directory: PathBuf,
}

impl Frozen {
    /// Freezes cgroups for at most `limit`. Those that a user has paused are left alone.
    pub(super) fn begin(
        mut groups: Vec<String>,
        limit: Duration,
        directory: &Path,
    ) -> io::Result<Self> {
        groups.retain(|group| !cgroup::is_frozen(group));
        let mut frozen = Self {
            helper: None,
            groups,
            directory: directory.to_owned(),
        };
        if frozen.groups.is_empty() {
            return Ok(frozen);
        }

        // Write the list first, so that the next daemon can thaw whatever was frozen. On a full disk, a current copy
        // matters more than this last safeguard.
        match fs::write(directory.join(FILE), frozen.groups.join("\n")) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
            listed => listed.context("list the frozen containers in", directory)?,
        }
        let helper = frozen.helper.insert(spawn_helper(&frozen.groups, limit)?);

        // The helper writes a byte once all are frozen.
        if let Some(output) = &mut helper.stdout
            && output.read_exact(&mut [0]).is_ok()
        {
            return Ok(frozen);
        }

        // The helper has exited instead, and its exit code gives the reason.
        frozen.end()?;
        Err(io::ErrorKind::BrokenPipe.into())
    }

    /// Returns true if any container is frozen.
    pub(super) fn has_writers(&self) -> bool {
        self.helper.is_some()
    }

    /// Thaws the containers. Fails with [`io::ErrorKind::TimedOut`] if the helper had already done that.
    pub(super) fn end(mut self) -> io::Result<()> {
        let Some(helper) = &mut self.helper else {
            return Ok(());
        };

        // `wait` closes the helper's input first.
        let status = helper.wait()?;
        if status.code() == Some(EXPIRED.into()) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if !status.success() {
            return Err(io::Error::other(format!(
                "failed to freeze the writers ({status}); see the log of their node"
            )));
        }
        Ok(())
    }
}

fn spawn_helper(groups: &[String], limit: Duration) -> io::Result<Child> {
    Command::new("/proc/self/exe")
        .arg0("shoald")
        .arg(SUBCOMMAND)
        .arg(limit.as_millis().to_string())
        .args(groups)
        .env_clear()
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Some(helper) = &mut self.helper {
            let _ = helper.wait();
            thaw_and_forget(self.groups.iter().map(String::as_str), &self.directory);
        }
    }
}

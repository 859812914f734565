//! `--perf`: samples all CPUs while a benchmark runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use shoal_tests::lab::repository;

/// A running `perf record`.
pub(crate) struct Recording {
    perf: Child,
    path: PathBuf,
}

impl Recording {
    pub(crate) fn start() -> Result<Self> {
        let dir = repository().join("target");
        fs::create_dir_all(&dir)?;
        let path = dir.join("perf.data");

        // Virtual machines often have no performance counters, so this samples by a timer.
        let perf = Command::new("setpriv")
            .args(["--pdeathsig=INT", "perf", "record", "--quiet", "--all-cpus"])
            .args(["--event=cpu-clock", "--freq=997", "-g", "--output"])
            .arg(&path)
            .spawn()
            .context("failed to start perf")?;
        Ok(Self { perf, path })
    }

    /// Stops the recording, and prints the shares of the busiest threads and functions.
    pub(crate) fn finish(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.perf), Signal::INT)?;
        self.perf.wait()?;

        print_top(&self.path, "comm", "1")?;
        print_top(&self.path, "comm,symbol", "0.3")?;
        println!("for more, run: perf report --input {}", self.path.display());
        Ok(())
    }
}

fn print_top(path: &Path, sort: &str, percent_min: &str) -> Result<()> {
    let status = Command::new("perf")
        .args(["report", "--stdio", "--quiet", "--no-children"])
        .args(["--call-graph=none", "--sort", sort])
        .args(["--percent-limit", percent_min, "--input"])
        .arg(path)
        .status()
        .context("failed to start perf: install the Debian package 'linux-perf'")?;
    ensure!(status.success(), "perf report failed: {status}");
    Ok(())
}

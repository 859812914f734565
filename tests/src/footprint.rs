//! Measures what a daemon holds of its machine, to find what grows.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::lab::Node;
use crate::shoal::run;

/// The resources of a daemon at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Memory that is not a file's, in kB.
    pub memory_kb: u64,
    /// Open files and sockets.
    pub descriptors: u64,
    /// Threads of the process.
    pub threads: u64,
    /// Mounts that the process sees.
    pub mounts: u64,
    /// Size of the data directory in kB.
    pub disk_kb: u64,
}

impl Footprint {
    /// Measures the daemon of a node.
    pub fn of(node: Node<'_>) -> Result<Self> {
        let pid = node.daemon().context("the daemon does not run")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let number = |text: &str| {
            anyhow::Ok(
                text.split_whitespace()
                    .next()
                    .context("no number")?
                    .parse()?,
            )
        };
        let field = |name: &str| {
            number(
                status
                    .split_once(name)
                    .with_context(|| format!("no {name}"))?
                    .1,
            )
        };
        let mut du = Command::new("du");
        du.arg("-skx").arg(node.data_dir());
        Ok(Self {
            memory_kb: field("RssAnon:")?,
            descriptors: fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
            threads: field("Threads:")?,
            mounts: fs::read_to_string(format!("/proc/{pid}/mountinfo"))?
                .lines()
                .count() as u64,
            // Its exit status is 1 if a file goes meanwhile.
            disk_kb: number(&run(du, Duration::from_secs(60))?.stdout)?,
        })
    }

    /// Returns the least of each resource, which leaves out what was in use only for a moment.
    pub fn least(all: &[Self]) -> Self {
        let least = |of: fn(&Self) -> u64| all.iter().map(of).min().unwrap_or_default();
        Self {
            memory_kb: least(|one| one.memory_kb),
            descriptors: least(|one| one.descriptors),
            threads: least(|one| one.threads),
            mounts: least(|one| one.mounts),
            disk_kb: least(|one| one.disk_kb),
        }
    }

    /// Returns true if no resource has grown by more than `slack` since `before`.
    pub fn is_within(self, before: Self, slack: Self) -> bool {
        self.memory_kb <= before.memory_kb + slack.memory_kb
            && self.descriptors <= before.descriptors + slack.descriptors
            && self.threads <= before.threads + slack.threads
            && self.mounts <= before.mounts + slack.mounts
            && self.disk_kb <= before.disk_kb + slack.disk_kb
    }
}

//! Docker Engines without shoal, each in its own network namespace: the hosts of a real Docker Swarm, to compare with.
//!
//! Host *i* is the namespace `swarm-i`. Its engine is a process tree that ends with its first process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::network::SWARM;
use super::{engine, process, repository};
use crate::shoal;

/// Timeout for loading an image.
const LOAD_WAIT: Duration = Duration::from_secs(60);

/// The hosts of a Docker Swarm. Dropping this ends them and removes everything that belongs to them.
#[derive(Debug)]
pub struct Hosts {
    dir: PathBuf,
}

impl Hosts {
    /// Starts `count` hosts called `n1` and so on, with the demo image. First removes what an earlier run left in
    /// `dir`.
    pub fn create(dir: &Path, count: usize) -> Result<Self> {
        remove(dir)?;
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        let hosts = Self {
            dir: fs::canonicalize(dir)?,
        };
        SWARM.up(count)?;
        for index in 1..=count {
            hosts.power_on(index)?;
            load_image(&hosts.socket(index))?;
        }
        Ok(hosts)
    }

    /// Starts a host's engine.
    pub fn power_on(&self, index: usize) -> Result<()> {
        engine::power_on(
            &self.directory(index),
            &SWARM.namespace(index),
            &format!("n{index}"),
        )
    }

    /// Returns the directory of a host's files.
    pub fn directory(&self, index: usize) -> String {
        self.dir
            .join(format!("h{index}"))
            .to_string_lossy()
            .into_owned()
    }

    /// Returns the API socket of a host's engine.
    pub fn socket(&self, index: usize) -> PathBuf {
        Path::new(&self.directory(index)).join("docker.sock")
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.dir) {
            eprintln!("failed to remove the swarm: {error:#}");
        }
    }
}

/// Ends the hosts in `dir` and removes everything that belongs to them. Continues after failures and returns the first.
pub fn remove(dir: &Path) -> Result<()> {
    let Ok(dir) = fs::canonicalize(dir) else {
        return Ok(());
    };
    let mut results = Vec::new();
    for entry in fs::read_dir(&dir)?.flatten() {
        let is_host = entry
            .file_name()
            .to_str()
            .and_then(|name| name.strip_prefix('h')?.parse::<usize>().ok());
        if is_host.is_some() {
            results.push(engine::remove(&entry.path().to_string_lossy(), false));
        }
    }
    results.push(SWARM.down());
    results.push(process::remove_directory(&dir));
    results.into_iter().collect()
}

/// Loads the demo image through the Docker API at `socket`.
pub fn load_image(socket: &Path) -> Result<()> {
    let mut command = Command::new("docker");
    command
        .arg("-H")
        .arg(format!("unix://{}", socket.display()))
        .args(["load", "-q", "-i"]);
    command.arg(repository().join("target/demo/whoami.tar"));
    shoal::run(command, LOAD_WAIT)?
        .success()
        .context("load the demo image")?;
    Ok(())
}

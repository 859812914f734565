//! Docker Compose with an engine of its own, for comparisons.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use shoal_tests::lab::repository;
use shoal_tests::shoal::run;

use crate::WAIT;

/// The engine is removed when this is dropped.
pub(super) struct Compose {
    dir: tempfile::TempDir,
}

impl Compose {
    /// Starts an engine with the image in this archive. With a directory of CDI files, it is the newest engine.
    pub(super) fn start(image: &str, cdi: Option<&Path>) -> Result<Self> {
        let compose = Self {
            dir: tempfile::Builder::new().prefix("shoal-compose").tempdir()?,
        };
        fs::create_dir(compose.project())?;
        fs::create_dir(compose.dir.path().join("engine"))?;
        if let Some(cdi) = cdi {
            symlink(cdi, compose.dir.path().join("engine/cdi"))?;
        }
        compose.engine("up", &[])?;

        let mut load = Command::new("docker");
        load.env("DOCKER_HOST", compose.host())
            .args(["load", "-i"])
            .arg(image);
        run(load, WAIT)?.success()?;
        Ok(compose)
    }

    pub(super) fn project(&self) -> PathBuf {
        self.dir.path().join("app")
    }

    pub(super) fn host(&self) -> String {
        format!("unix://{}/engine/docker.sock", self.dir.path().display())
    }

    pub(super) fn restart(&self) -> Result<()> {
        self.engine("down", &["--keep"])?;
        self.engine("up", &[]).map(drop)
    }

    pub(super) fn run(&self, args: &[&str]) -> Result<String> {
        let mut command =
            Command::new(repository().join("target/compat-client/usr/bin/docker-compose"));
        command.env("DOCKER_HOST", self.host());
        command.current_dir(self.project()).args(args);
        run(command, WAIT)?.success()
    }

    fn engine(&self, action: &str, flags: &[&str]) -> Result<String> {
        let mut command = Command::new(repository().join("scripts/engine"));
        command
            .arg(action)
            .arg(self.dir.path().join("engine"))
            .args(flags);
        run(command, 2 * WAIT)?.success()
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        if let Err(error) = self.engine("down", &[]) {
            eprintln!("failed to remove the engine: {error:#}");
        }
    }
}

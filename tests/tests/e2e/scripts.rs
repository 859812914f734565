//! Runs the tests that are scripts or programs of their own, so that nextest selects, schedules and counts them too.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{bin_dir, repository};

/// Returns a command for a program that runs in the root of the repository, with the programs under test.
pub(crate) fn command(program: impl AsRef<Path>) -> Result<Command> {
    let mut command = Command::new(repository().join(program));
    command
        .current_dir(repository())
        .env("SHOAL_BIN_DIR", bin_dir()?)
        .stdin(Stdio::null());
    Ok(command)
}

/// Runs a command, whose output becomes that of the test. The profile of nextest limits its time.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("failed to start {command:?}"))?;
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

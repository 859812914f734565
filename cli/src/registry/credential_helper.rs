//! Docker's credential helpers: binaries that store logins outside of the configuration file. Source:
//! docker-credential-helpers, "Usage".

use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::error::CliError;

/// Timeout for a credential helper. Long, because the helper may ask the user.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A helper's error message for an unknown registry.
const NOT_FOUND: &str = "credentials not found";

/// Runs a helper to `get`, `store` or `erase` a login. Returns its output; `None` if it knows no such login.
pub(super) async fn call(
    helper: &str,
    action: &str,
    input: &[u8],
) -> Result<Option<Vec<u8>>, CliError> {
    let program = format!("docker-credential-{helper}");
    let output = tokio::time::timeout(TIMEOUT, run(&program, action, input))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| failed(&program, action, error))?;
    if output.status.success() {
        return Ok(Some(output.stdout));
    }

    let message = if output.stdout.is_empty() {
        String::from_utf8_lossy(&output.stderr)
    } else {
        String::from_utf8_lossy(&output.stdout)
    };
    if message.contains(NOT_FOUND) {
        Ok(None)
    } else {
        Err(failed(&program, action, message.trim()))
    }
}

async fn run(program: &str, action: &str, input: &[u8]) -> io::Result<Output> {
    let mut child = Command::new(program)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    if let Some(mut pipe) = child.stdin.take() {
        pipe.write_all(input).await?;
    }
    child.wait_with_output().await
}

fn failed(program: &str, action: &str, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("{program} {action} failed: {error}"))
}

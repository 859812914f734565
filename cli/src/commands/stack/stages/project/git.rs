//! Finds the commit that a deployment is made from.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// The suffix of a commit whose work tree has uncommitted changes.
const DIRTY: &str = "-dirty";

/// Time after which a deployment continues without its commit.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the abbreviated commit of the work tree that contains `directory`; empty if there is none, or no git.
pub(crate) async fn commit(directory: &str) -> String {
    // Excluding all tags makes `describe` print the commit's hash.
    let output = Command::new("git")
        .args(["describe", "--always", "--exclude=*", "--abbrev=10"])
        .arg(format!("--dirty={DIRTY}"))
        .current_dir(directory)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();

    match timeout(TIMEOUT, output).await {
        Ok(Ok(output)) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        Ok(_) | Err(_) => String::new(),
    }
}

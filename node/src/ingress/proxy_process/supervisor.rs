//! Starts the proxy's process once it is needed, and again whenever it exits, hangs or breaks the protocol.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use shoal_control::limits::backoff;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::{child, session};
use crate::ingress::Shared;

/// Bounds on the delay before a restart.
const RESTART_MIN: Duration = Duration::from_millis(20);
const RESTART_MAX: Duration = Duration::from_secs(2);
/// Time after which a child counts as working.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Number of failures in a row from which `status` has a problem.
const REPORTED_FAILURES: u32 = 5;

/// Runs until it is dropped, which kills the child. So does the end of the thread that polls it.
pub(in crate::ingress) async fn run(shared: Arc<Shared>) {
    let proxy = &shared.proxy;
    let _ = proxy
        .desired
        .subscribe()
        .wait_for(|desired| desired.is_needed)
        .await;

    let mut failures = 0;
    loop {
        let started = Instant::now();
        let ended = tokio::select! {
            ended = run_child(&shared) => ended,
            never = async {
                sleep(STABLE_AFTER).await;
                proxy.health.lock().problem = None;
                std::future::pending().await
            } => never,
        };

        let cause = ended.unwrap_or_else(|error| format!("failed to start it: {error}"));
        tracing::warn!(cause, "the HTTP proxy has stopped; restarting it");
        failures = if started.elapsed() < STABLE_AFTER {
            failures + 1
        } else {
            1
        };
        if failures >= REPORTED_FAILURES {
            proxy.health.lock().problem = Some(format!(
                "the HTTP proxy of this node keeps stopping ({cause}); see the daemon's log"
            ));
        }
        sleep(backoff::exponential(RESTART_MIN, RESTART_MAX, failures - 1)).await;
    }
}

/// Runs one child, and returns why it has ended.
async fn run_child(shared: &Arc<Shared>) -> io::Result<String> {
    let (ours, theirs) = UnixStream::pair()?;
    // This path is the daemon's own version even after an upgrade has replaced the file.
    let mut child = Command::new("/proc/self/exe")
        .arg0("shoald")
        .arg(child::SUBCOMMAND)
        .arg(shared.config.node.to_string())
        .args(&shared.config.proxy_log_flags)
        .env_clear()
        .envs(std::env::var_os("NO_COLOR").map(|value| ("NO_COLOR", value)))
        .current_dir("/")
        // Ctrl-C is for the daemon, which lets requests finish first.
        .process_group(0)
        .stdin(OwnedFd::from(theirs.into_std()?))
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    tracing::debug!(pid = child.id(), "started the HTTP proxy");

    let error = session::run(shared, ours).await;
    child.start_kill()?;
    let status = child.wait().await?;
    Ok(match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::TimedOut => error.to_string(),
        _ => status.to_string(),
    })
}

//! Health checks of fake containers, evaluated by the same logic as those of real containers.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_control::task::health::{Checks, HealthStatus, Policy};
use shoal_protocol::Time;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::script::{self, Process};
use super::{Container, HealthReport};

/// Starts the health checks of a container that was just started. They stop when it exits.
pub(super) fn start(container: &Container, policy: Policy) {
    let health = container.health.clone();
    let mut exit = container.exit.subscribe();
    let forced_health = Arc::clone(&container.forced_health);
    health.send_replace(Some(HealthReport {
        status: HealthStatus::Starting,
        output: String::new(),
    }));

    tokio::spawn(async move {
        let started = Instant::now();
        tokio::select! {
            _ = exit.wait_for(Option::is_some) => {}
            () = run_checks(&policy, &forced_health, &health, started) => {}
        }
    });
}

/// Runs the checks forever, and notifies the receivers of `health` whenever the status changes.
async fn run_checks(
    policy: &Policy,
    forced_health: &Mutex<Option<bool>>,
    health: &watch::Sender<Option<HealthReport>>,
    started: Instant,
) {
    let mut checks = Checks::new(policy, time_since(started));
    loop {
        tokio::time::sleep(checks.due().since(time_since(started))).await;

        let check_started = time_since(started);
        let (succeeded, output) = check(policy, forced_health).await;
        checks.record_result(policy, check_started, succeeded, time_since(started));

        let status = checks.status();
        health.send_if_modified(|report| {
            let has_changed = report.as_ref().is_none_or(|report| report.status != status);
            *report = Some(HealthReport { status, output });
            has_changed
        });
    }
}

fn time_since(started: Instant) -> Time {
    Time(u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Runs one check. Returns whether it succeeded, and its output.
async fn check(policy: &Policy, forced_health: &Mutex<Option<bool>>) -> (bool, String) {
    if let Some(is_healthy) = *forced_health.lock() {
        return (is_healthy, "told so".to_owned());
    }

    let words: Vec<&str> = policy.command.iter().map(String::as_str).collect();
    let line = match script::shell_script(&words) {
        Some(script) => script.to_owned(),
        None => words.join(" "),
    };

    let (_signals, received) = mpsc::channel(1);
    let mut output = String::new();
    let run = Process::new(&line, Vec::new(), received).run(|_, text| output.push_str(&text));
    match tokio::time::timeout(policy.timeout, run).await {
        Ok(code) => (code == 0, output),
        Err(_) => (
            false,
            format!("Health check exceeded timeout ({:?})", policy.timeout),
        ),
    }
}

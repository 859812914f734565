//! Health checks of fake containers. The decisions are those for real containers.

use std::sync::Arc;

use parking_lot::Mutex;
use shoal_control::task::health::{Checks, HealthStatus, Policy};
use shoal_protocol::Time;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::script::{self, Process};
use super::{Container, HealthReport};

/// Starts the checks of a container that was just started. They end with it.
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
        let now = || Time(u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX));
        let checking = async {
            let mut checks = Checks::new(&policy, now());
            loop {
                tokio::time::sleep(checks.due().since(now())).await;
                let check_started = now();
                let (succeeded, output) = check(&policy, &forced_health).await;
                checks.record_result(&policy, check_started, succeeded, now());
                let status = checks.status();
                health.send_if_modified(|report| {
                    let has_changed = report.as_ref().is_none_or(|report| report.status != status);
                    *report = Some(HealthReport { status, output });
                    has_changed
                });
            }
        };
        tokio::select! {
            _ = exit.wait_for(Option::is_some) => {}
            () = checking => {}
        }
    });
}

async fn check(policy: &Policy, forced_health: &Mutex<Option<bool>>) -> (bool, String) {
    if let Some(is_healthy) = *forced_health.lock() {
        return (is_healthy, "told so".to_owned());
    }
    let words: Vec<&str> = policy.command.iter().map(String::as_str).collect();
    let line = script::shell_script(&words).map_or_else(|| words.join(" "), str::to_owned);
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

//! Waits until a service has converged and shows the progress. Source: docker/cli, `command/service/progress`.
//!
//! The verdict is that of a release's [`Monitor`], which judges the services of a stack too.

use std::time::{Duration, Instant};

use shoal_protocol::Time;
use shoal_protocol::docker_api::{NotFound, ServiceState};
pub(crate) use shoal_release::Intent;
use shoal_release::{Failure, Monitor, Verdict};

use crate::client::Client;
use crate::error::CliError;

mod display;
mod measure;
pub(crate) mod observer;

pub(crate) use display::Display;
use observer::{Observer, Scope};

/// Time between two requests for the service's state.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which the daemon may be unreachable during a wait, as when it restarts.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
pub(crate) const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The time that the client passes to decisions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(self) -> Time {
        Time(0) + self.0.elapsed()
    }
}

/// Waits until the service has converged, cannot converge, or the user interrupts, which does not stop the update. An
/// update that was rolled back is an error, even though the service is then healthy.
pub(crate) async fn wait(
    client: &Client,
    id: &str,
    name: &str,
    intent: Intent,
    quiet: bool,
) -> Result<(), CliError> {
    let mut display = if quiet {
        Display::Silent
    } else {
        Display::new()
    };

    let result = tokio::select! {
        result = converge(client, id, intent, &mut display) => result,
        _ = tokio::signal::ctrl_c() => {
            display.finish();
            eprintln!("Operation continuing in background.\nUse `shoal service ps {name}` to check progress.");
            return Ok(());
        }
    };
    display.finish();
    result
}

/// Polls a service until it has converged. As with Docker's client, there is no time limit.
async fn converge(
    client: &Client,
    id: &str,
    intent: Intent,
    display: &mut Display,
) -> Result<(), CliError> {
    let observer = Observer::new(client, Scope::Service(id));
    let clock = Clock::start();
    let mut monitor = Monitor::new(intent);
    loop {
        let mut states = through_outage(OUTAGE_MAX, async || observer.read().await).await?;
        let Some(service) = states.services.pop() else {
            let message = NotFound {
                kind: "service",
                name: id,
            }
            .to_string();
            return Err(CliError::Daemon {
                status: 404,
                message,
            });
        };

        let before = monitor.verdict().clone();
        monitor.observe(&service, clock.now());
        show(
            display,
            &service,
            monitor.intent(),
            &before,
            monitor.verdict(),
        );
        match monitor.verdict() {
            Verdict::Converged => return Ok(()),
            Verdict::Failed(failure) => return Err(CliError::Failed(failure.to_string())),
            Verdict::Starting
            | Verdict::Watched
            | Verdict::Stabilizing(_)
            | Verdict::RollingBack(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a request that is safe to repeat for as long as the daemon is out of reach, but at most for `limit`.
pub(crate) async fn through_outage<T>(
    limit: Duration,
    request: impl AsyncFn() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(error) if error.is_outage() && started.elapsed() < limit => {}
            result => return result,
        }
        tokio::time::sleep(OUTAGE_RETRY_DELAY).await;
    }
}

/// Shows the tasks of a service and the verdict on it, which was `before` when it was last shown.
pub(crate) fn show(
    display: &mut Display,
    service: &ServiceState,
    intent: Intent,
    before: &Verdict,
    verdict: &Verdict,
) {
    if service.is_scheduled {
        return;
    }
    let progress = measure::progress(service, intent);
    display.show(&progress);

    let converged = format!("Service {} converged", service.spec.name);
    match verdict {
        Verdict::Converged if service.spec.mode.is_job() => display.verify("job complete"),
        Verdict::Converged if intent == Intent::WhilePaused => {
            display.verify(&format!("{converged}; {}", service.message));
        }
        Verdict::Converged => display.verify(&converged),
        Verdict::Failed(Failure::RolledBack(_)) if !display.is_of_stack() => {
            display.verify(&converged)
        }
        Verdict::Stabilizing(remaining) => {
            let seconds = remaining.as_secs_f64().ceil();
            display.verify(&format!(
                "Waiting {seconds} seconds to verify that tasks are stable..."
            ));
        }
        Verdict::RollingBack(message) if !matches!(before, Verdict::RollingBack(_)) => {
            display.verify(message)
        }
        Verdict::Starting
            if matches!(before, Verdict::Stabilizing(_)) && progress.running < progress.total =>
        {
            display.verify("Detected task failure");
        }
        Verdict::Starting | Verdict::Watched | Verdict::RollingBack(_) | Verdict::Failed(_) => {}
    }
}

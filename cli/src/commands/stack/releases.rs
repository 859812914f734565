//! Reads the releases that the cluster carries out, and waits for one that a command must not supersede.

use std::time::{Duration, Instant};

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{ReleaseStatus, StackReleases};
use shoal_release::report::Report;
use tokio::time::sleep;

use crate::client::{Client, escape};
use crate::error::{CliError, decode_error};
use crate::output::warn;
use crate::progress::POLL_INTERVAL;
use crate::progress::observer::{Observer, Scope};

/// Returns the path of a stack's releases.
pub(super) fn path(stack: &str) -> String {
    format!("/shoal/stacks/{}/releases", escape(stack))
}

/// Returns the last releases of a stack.
pub(super) async fn read(client: &Client, stack: &str) -> Result<StackReleases, CliError> {
    let response = client.get_text(&path(stack)).await?;
    serde_json::from_str(&response).map_err(decode_error)
}

/// Returns the details of the last release; `None` if only a newer client can read them.
pub(super) fn report(releases: &StackReleases) -> Option<Report> {
    serde_json::from_value(releases.report.clone()).ok()
}

/// Returns the release that has no result yet, if there is one.
fn running(releases: &[ReleaseStatus]) -> Option<&ReleaseStatus> {
    releases.last().filter(|release| release.is_active())
}

/// Says that this command supersedes the running release, if there is one. Returns true if so.
pub(super) fn announce_supersession(releases: &[ReleaseStatus]) -> bool {
    let Some(ReleaseStatus {
        command, author, ..
    }) = running(releases)
    else {
        return false;
    };
    warn(&[format!(
        "Superseding 'shoal stack {command}' of {author}, which has not finished"
    )]);
    true
}

/// Waits for a running release that concerns none of the `selected` services. Superseding it would drop its later steps.
pub(super) async fn wait_for_unrelated(
    client: &Client,
    stack: &str,
    selected: &[String],
    limit: Duration,
) -> Result<(), CliError> {
    wait(
        client,
        stack,
        "changes other services",
        limit,
        async |report| {
            let services = Vec::from_iter(report.outline.services());
            Ok(!services.is_empty()
                && selected
                    .iter()
                    .all(|name| !services.contains(&name.as_str())))
        },
    )
    .await
}

/// Waits while a running release has a migration in progress, which a removal would end halfway.
pub(super) async fn wait_for_migration(
    client: &Client,
    stack: &str,
    limit: Duration,
) -> Result<(), CliError> {
    wait(client, stack, "runs a migration", limit, async |_| {
        let states = Observer::new(client, Scope::Stack(stack)).read().await?;
        let migrations = states
            .services
            .iter()
            .filter(|service| service.spec.is_migration());
        let mut tasks = migrations.flat_map(|service| &service.tasks);
        Ok(tasks.any(|task| {
            task.is_wanted() && (TaskState::Assigned..=TaskState::Running).contains(&task.state)
        }))
    })
    .await
}

async fn wait(
    client: &Client,
    stack: &str,
    reason: &str,
    limit: Duration,
    is_awaited: impl AsyncFn(&Report) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    let mut since: Option<Instant> = None;
    loop {
        let releases = read(client, stack).await?;
        let (Some(release), Some(report)) = (running(&releases.releases), report(&releases)) else {
            return Ok(());
        };
        if !is_awaited(&report).await? {
            return Ok(());
        }

        let title = release.title();
        if since.is_none() {
            warn(&[format!("Waiting for {title}, which {reason}")]);
        }
        if since.get_or_insert_with(Instant::now).elapsed() >= limit {
            return Err(CliError::Failed(format!(
                "nothing was changed, as {title} still {reason} after {} s; see 'shoal stack watch {stack}'",
                limit.as_secs()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

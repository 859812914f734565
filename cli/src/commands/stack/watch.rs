//! The command `shoal stack watch`, and how a deployment follows the release that it has submitted. Nothing here
//! influences the release, except for the copies of data that its own client makes.

use std::time::{Duration, Instant};

use shoal_protocol::docker_api::{ReleaseStatus, ServiceStates, StackReleases};
use shoal_protocol::stack::ReleaseState;
use shoal_release::report::{Outline, Report};
use shoal_release::{Change, Purpose};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::copier::Copier;
use super::narrator::Narrator;
use super::project::StackArg;
use super::{history_record, releases, signals};
use crate::client::{Client, Target};
use crate::error::CliError;
use crate::output::warn;
use crate::progress::observer::{Observer, Scope};
use crate::progress::{OUTAGE_RETRY_DELAY, POLL_INTERVAL};

/// Time for which the cluster may be out of reach before the client gives up watching.
const OUTAGE_MAX: Duration = Duration::from_mins(5);
/// Timeout for one observation. A manager that has lost power does not close its connections.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the first one through another manager, which has to be found first.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Time within which a manager with a quorum shows a release that was submitted.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);
/// The exit status after Ctrl-C.
const EXIT_INTERRUPTED: u8 = 130;

/// Flags of `stack watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exit status: 0 if the release has succeeded, and 1 if it has failed or was superseded."
)]
pub(crate) struct WatchArgs {
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    stack: StackArg,
}

/// One client's view of one release.
pub(super) struct Watcher<'a> {
    pub(super) stack: &'a str,
    /// The identifier of the release.
    pub(super) id: String,
    /// What is known of it before the first observation.
    pub(super) outline: Outline,
    pub(super) narrator: Narrator,
    /// Only the client that has submitted the release has one.
    pub(super) copier: Option<Copier<'a>>,
    /// True to stop once all services are written.
    pub(super) is_detached: bool,
}

/// How the watching has ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Succeeded,
    /// The release continues.
    Left,
}

/// The manager that is asked, and what is known of it.
struct Connection<'a> {
    first: &'a Client,
    /// Another manager of the context, once the first has failed.
    other: Option<Client>,
    /// The time since which no manager with a quorum has responded.
    lost: Option<Instant>,
}

/// Follows the last release of a stack, and exits as the command that has submitted it does.
pub(super) async fn run(client: &Client, args: WatchArgs) -> Result<(), CliError> {
    let stack = &args.stack.name()?;
    let cluster = Cluster::read(client, stack).await?;
    let revision = history_record::read(&cluster, stack)
        .pop()
        .map_or(0, |entry| entry.revision);

    // A client may have carried out a later release by itself.
    let is_last = cluster
        .releases
        .iter()
        .any(|release| release.revision == revision);
    let release = match cluster.releases.last() {
        Some(release) if is_last || release.is_active() || release.revision == 0 => release,
        _ if cluster.services_of(stack).next().is_none() => {
            return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
        }
        Some(_) | None => {
            return Err(CliError::Failed(format!(
                "the cluster has not carried out the last deployment of stack {stack}, as it was too large, or made \
                 by an earlier version; see 'shoal stack history {stack}'"
            )));
        }
    };

    let verb = if release.is_active() {
        "Watching"
    } else {
        "No release is running. The last one was"
    };
    warn(&[format!(
        "{verb} {}: 'shoal stack {}' of {}",
        release.title(),
        release.command,
        release.author
    )]);
    let watcher = Watcher {
        stack,
        id: release.id.clone(),
        outline: Outline::default(),
        narrator: Narrator::new(stack, args.quiet),
        copier: None,
        is_detached: false,
    };
    watcher.run(client, async |_| {}).await.map(drop)
}

/// Returns the lines that say what happens without the client.
pub(super) fn hints(stack: &str, outline: &Outline) -> Vec<String> {
    let undoes = if outline.members.is_empty() {
        ""
    } else {
        ", and undoes it if it fails"
    };
    let is_first = outline.members.is_empty()
        && !outline.steps.is_empty()
        && outline
            .steps
            .iter()
            .all(|step| step.change == Change::Create);
    vec![
        format!("The cluster continues with the release{undoes}."),
        format!("To follow it, run: shoal stack watch {stack}"),
        match outline.purpose {
            Purpose::Deployment if is_first => format!("To undo it, run: shoal stack rm {stack}"),
            Purpose::Deployment => format!("To undo it, run: shoal stack rollback {stack}"),
            Purpose::Rollback | Purpose::Undo => "To undo it, deploy again".to_owned(),
        },
    ]
}

impl Watcher<'_> {
    /// Follows the release until it has a result, or until a signal arrives. Runs `on_success` before the last lines.
    pub(super) async fn run(
        mut self,
        client: &Client,
        on_success: impl AsyncFnOnce(&Client),
    ) -> Result<End, CliError> {
        let mut connection = Connection {
            first: client,
            other: None,
            lost: None,
        };
        let mut report = Report {
            outline: self.outline.clone(),
            ..Report::default()
        };
        let signal = tokio::select! {
            biased;
            end = self.follow(&mut connection, &mut report, on_success) => {
                self.narrator.finish_displays();
                return end;
            }
            signal = signals::interrupted() => signal,
        };

        self.narrator.finish_displays();
        if let Some(copier) = &mut self.copier
            && copier.give_up(connection.client(), &report).await
        {
            warn(&[
                "Interrupted. The data was not migrated, so the release fails, and is undone."
                    .to_owned(),
            ]);
            return Err(signal);
        }
        warn(&hints(self.stack, &report.outline));

        // As with Docker's client, Ctrl-C after the last write is no error for the command that deploys.
        let is_deployed =
            self.copier.is_some() && report.is_written && report.diagnosis().is_none();
        if is_deployed && signal.exit_status() == EXIT_INTERRUPTED {
            return Ok(End::Left);
        }
        Err(signal)
    }

    /// Keeps the last report that it has seen in `report`.
    async fn follow(
        &mut self,
        connection: &mut Connection<'_>,
        report: &mut Report,
        on_success: impl AsyncFnOnce(&Client),
    ) -> Result<End, CliError> {
        let mut missing_since: Option<Instant> = None;
        let mut was_paused = false;
        loop {
            let (releases, states) = connection.observe(self.stack).await?;
            let client = connection.client();
            let Some(release) = releases
                .releases
                .iter()
                .find(|release| release.id == self.id)
            else {
                if missing_since.get_or_insert_with(Instant::now).elapsed() >= ARRIVAL_MAX {
                    return Err(self.not_found());
                }
                sleep(POLL_INTERVAL).await;
                continue;
            };

            let is_last = releases.releases.last() == Some(release);
            if let Some(read) = releases::report(&releases).filter(|_| is_last) {
                // Another manager may be behind the last one.
                if read.events.len() >= report.events.len() {
                    *report = read;
                }
                self.narrator.tell(client, report, &states).await?;
            }
            if !release.is_active() {
                if release.is(ReleaseState::Succeeded) {
                    on_success(client).await;
                }
                return self.conclude(client, release, report, &states).await;
            }

            if self.is_detached && report.is_written && report.diagnosis().is_none() {
                return Ok(End::Left);
            }
            if releases.is_paused && !was_paused {
                warn(&["The release pauses, as another command prepares the next one".to_owned()]);
            } else if was_paused && !releases.is_paused {
                warn(&["The release continues".to_owned()]);
            }
            was_paused = releases.is_paused;
            if let Some(copier) = &mut self.copier {
                copier.catch_up(client, report).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn conclude(
        &mut self,
        client: &Client,
        release: &ReleaseStatus,
        report: &Report,
        states: &ServiceStates,
    ) -> Result<End, CliError> {
        match &report.conclusion {
            Some(conclusion) => {
                self.narrator
                    .conclude(client, report, conclusion, states)
                    .await?
            }
            None if release.is(ReleaseState::Succeeded) => {}
            None => {
                let (title, stack) = (release.title(), self.stack);
                let verb = if release.is(ReleaseState::Failed) {
                    "has"
                } else {
                    "was"
                };
                return Err(CliError::Failed(format!(
                    "{title} {verb} {}; see 'shoal stack history {stack}'",
                    release.detail()
                )));
            }
        }
        Ok(End::Succeeded)
    }

    fn not_found(&self) -> CliError {
        CliError::Failed(format!(
            "the cluster does not have this release; see 'shoal stack history {}', and run the command again if it is still wanted",
            self.stack
        ))
    }
}

impl Connection<'_> {
    fn client(&self) -> &Client {
        self.other.as_ref().unwrap_or(self.first)
    }

    /// Reads a stack through a manager that has a quorum. Waits for one, and tries the others of a context.
    async fn observe(&mut self, stack: &str) -> Result<(StackReleases, ServiceStates), CliError> {
        loop {
            let limit = if self.lost.is_some() {
                FAILOVER_TIMEOUT
            } else {
                READ_TIMEOUT
            };
            match timeout(limit, read(self.client(), stack)).await {
                Ok(Ok(observed)) if observed.0.has_quorum => {
                    self.lost = None;
                    return Ok(observed);
                }
                // The search for a manager fails in many ways while none is up.
                Ok(Err(error)) if !error.is_outage() && self.lost.is_none() => return Err(error),
                Ok(_) | Err(_) => {}
            }

            if self.lost.is_none() {
                warn(&[ReleaseStatus::NO_QUORUM.to_owned()]);
            }
            if self.lost.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MAX {
                return Err(CliError::Failed(format!(
                    "the result is unknown, as the cluster has been out of reach for too long; it continues with the release \
                     once it has a quorum; see 'shoal stack watch {stack}'"
                )));
            }

            sleep(OUTAGE_RETRY_DELAY).await;
            if let target @ Target::Context(_) = self.first.target() {
                self.other = Some(Client::new(target.clone()));
            }
        }
    }
}

async fn read(client: &Client, stack: &str) -> Result<(StackReleases, ServiceStates), CliError> {
    let releases = releases::read(client, stack).await?;
    let states = Observer::new(client, Scope::Stack(stack)).read().await?;
    Ok((releases, states))
}

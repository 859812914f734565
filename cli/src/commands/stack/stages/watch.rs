//! The last stage: follows a release. Nothing here influences it, except for the copies of data that its own client makes.

use serde_json::Value;
use std::time::{Duration, Instant};

use shoal_plan::{Cluster, Draft};
use shoal_protocol::docker_api::{ReleaseStatus, ServiceStates};
use shoal_protocol::stack::ReleaseState;
use shoal_release::report::Report;
use shoal_release::{Change, Purpose};
use tokio::time::sleep;

use self::connection::Connection;
use self::copier::Copier;
use self::narrator::Narrator;
use super::plan::Planned;
use super::record;
use super::signals::Signals;
use super::submit::{ReleaseArgs, Submitted};
use crate::client::{Client, escape};
use crate::commands::volume;
use crate::error::CliError;
use crate::output::{print_line, warn};
use crate::progress::POLL_INTERVAL;

mod connection;
mod copier;
mod failure;
mod narrator;

/// Time within which a manager with a quorum shows a release that was submitted.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);
/// The exit status after Ctrl-C.
const EXIT_INTERRUPTED: u8 = 130;

/// One client's view of one release.
struct Watcher<'a> {
    stack: &'a str,
    /// The identifier of the release.
    id: &'a str,
    /// Its number, once that is known; 0 if it has none.
    revision: u64,
    /// The last report about it. Until the first observation, that has only what this client knows.
    report: Report,
    narrator: Narrator,
    /// Only the client that has submitted the release has this.
    own: Option<Own<'a>>,
}

/// What the client of a release does besides watching it.
struct Own<'a> {
    planned: &'a Planned,
    copier: Copier<'a>,
    /// True to stop once all services are written.
    is_detached: bool,
    is_quiet: bool,
}

/// Follows the release that this command has submitted, and returns its result.
pub(crate) async fn own(
    client: &Client,
    submitted: &Submitted,
    args: &ReleaseArgs,
    signals: &mut Signals,
) -> Result<(), CliError> {
    let Submitted {
        id,
        outline,
        planned,
    } = submitted;
    let stack = &planned.draft.stack;
    let watcher = Watcher {
        stack,
        id,
        revision: 0,
        report: Report {
            outline: outline.clone(),
            ..Report::default()
        },
        narrator: Narrator::of_draft(&planned.draft, args.quiet),
        own: Some(Own {
            planned,
            copier: Copier::new(stack, id.clone(), args.quiet),
            is_detached: args.detach,
            is_quiet: args.quiet,
        }),
    };
    watcher.run(client, signals).await
}

/// Follows a release that another command has submitted, and returns its result.
pub(crate) async fn other(
    client: &Client,
    release: &ReleaseStatus,
    is_quiet: bool,
) -> Result<(), CliError> {
    let watcher = Watcher {
        stack: &release.stack,
        id: &release.id,
        revision: release.revision,
        report: Report::default(),
        narrator: Narrator::new(&release.stack, is_quiet),
        own: None,
    };
    watcher.run(client, &mut Signals::listen()?).await
}

impl Watcher<'_> {
    /// Follows the release until it has a result, or until a signal arrives.
    async fn run(mut self, client: &Client, signals: &mut Signals) -> Result<(), CliError> {
        let mut connection = Connection::new(client);
        let result = signals.interrupt(self.follow(&mut connection)).await;
        self.narrator.finish_displays();
        let Err(CliError::Exited(status)) = result else {
            return result;
        };

        if let Some(own) = &mut self.own
            && own.copier.give_up(connection.client(), &self.report).await
        {
            warn(&[
                "Interrupted. The data was not migrated, so the release fails, and is undone."
                    .to_owned(),
            ]);
            return result;
        }
        warn(&self.hints());

        // As with Docker's client, Ctrl-C after the last write is no error for the command that deploys.
        let is_deployed = self.own.is_some()
            && self.is_written()
            && self.report.outline.purpose != Purpose::Removal;
        if is_deployed && status == EXIT_INTERRUPTED {
            Ok(())
        } else {
            result
        }
    }

    async fn follow(&mut self, connection: &mut Connection<'_>) -> Result<(), CliError> {
        let mut missing_since: Option<Instant> = None;
        loop {
            let (releases, states) = connection.observe(self.stack).await?;
            let client = connection.client();
            let entry = releases.history.iter().find(|entry| entry.id == self.id);
            let Some(release) = entry.filter(|entry| entry.state.is_submitted()) else {
                if missing_since.get_or_insert_with(Instant::now).elapsed() >= ARRIVAL_MAX {
                    return Err(self.not_found());
                }
                sleep(POLL_INTERVAL).await;
                continue;
            };
            self.revision = release.revision;

            let is_last = releases.releases.last() == Some(release);
            if let Some(report) = record::report(&releases).filter(|_| is_last) {
                // Another manager may be behind the last one.
                if report.events.len() >= self.report.events.len() {
                    self.report = report;
                }
                self.narrator.tell(client, &self.report, &states).await?;
            }
            if !release.state.is_active() {
                return self.conclude(client, release, &states).await;
            }

            if let Some(own) = self
                .own
                .as_ref()
                .filter(|own| own.is_detached && self.is_written())
            {
                if !own.is_quiet {
                    warn(&[format!(
                        "To follow the release, run: {}",
                        self.watch_command()
                    )]);
                }
                return Ok(());
            }
            if let Some(own) = &mut self.own {
                own.copier.catch_up(client, &self.report).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints the end of a release, and fails unless the record says that it has succeeded.
    async fn conclude(
        &mut self,
        client: &Client,
        release: &ReleaseStatus,
        states: &ServiceStates,
    ) -> Result<(), CliError> {
        let has_succeeded = release.state == ReleaseState::Succeeded;
        let mut volumes = Ok(());
        if let Some(Planned { draft, cluster }) = self.own.as_ref().map(|own| own.planned) {
            self.narrator.finish_displays();
            if has_succeeded || draft.purpose == Purpose::Removal {
                name_removed_objects(client, draft).await;
            }
            if has_succeeded {
                volumes = check_volumes(client, draft, cluster).await;
            }
        }

        if let Some(conclusion) = &self.report.conclusion {
            self.narrator
                .conclude(client, &self.report, conclusion, states)
                .await?;
        }
        if has_succeeded {
            return volumes;
        }

        let verb = if release.state == ReleaseState::Failed {
            "has"
        } else {
            "was"
        };
        Err(CliError::Failed(format!(
            "{} {verb} {}; see 'shoal stack history {}'",
            release.title(),
            release.detail(),
            self.stack
        )))
    }

    /// Returns true if all services of the release are written, and none has failed.
    fn is_written(&self) -> bool {
        self.report.is_written && self.report.diagnosis().is_none()
    }

    /// Returns the lines that say what happens without the client.
    fn hints(&self) -> Vec<String> {
        let (stack, outline) = (self.stack, &self.report.outline);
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
            format!("To follow it, run: {}", self.watch_command()),
            match outline.purpose {
                Purpose::Deployment if is_first => {
                    format!("To undo it, run: shoal stack rm {stack}")
                }
                Purpose::Deployment => format!("To undo it, run: shoal stack rollback {stack}"),
                Purpose::Rollback | Purpose::Removal | Purpose::Undo => {
                    "To undo it, deploy again".to_owned()
                }
            },
        ]
    }

    fn watch_command(&self) -> String {
        match self.revision {
            0 => format!("shoal stack watch {}", self.stack),
            revision => format!("shoal stack watch {} --revision {revision}", self.stack),
        }
    }

    fn not_found(&self) -> CliError {
        CliError::Failed(format!(
            "the cluster does not have this release; see 'shoal stack history {}', and run the command again if it is still wanted",
            self.stack
        ))
    }
}

/// Names the obsolete objects that are gone. The cluster keeps those that something still needs.
async fn name_removed_objects(client: &Client, draft: &Draft) {
    for object in &draft.obsolete {
        let kind = object.kind.name();
        let stored = client
            .get::<Value>(&format!("/{kind}s/{}", escape(&object.id)))
            .await;
        if stored.is_err_and(|error| error.is_not_found()) {
            // A closed output does not change the result.
            let _ = print_line(&format!("Removing {kind} {}", object.name));
        }
    }
}

/// Fails if services have left data behind without the plan announcing it, or if the cluster cannot say that.
async fn check_volumes(client: &Client, draft: &Draft, before: &Cluster) -> Result<(), CliError> {
    let mut names = draft.services.iter().map(|step| &step.spec.name);
    let had_volumes = names.any(|name| before.volumes_mounted_by(name).next().is_some());
    if !had_volumes {
        return Ok(());
    }

    let volumes = volume::replace::known(client).await.map_err(|error| {
        CliError::Failed(format!(
            "the new version runs, but the check that it has kept its data failed: {error}; deploy again to check"
        ))
    })?;
    let unannounced = shoal_plan::unannounced(draft, before, &volumes);
    if unannounced.is_empty() {
        return Ok(());
    }

    Err(CliError::Failed(format!(
        "{}\nthe new version runs; to return to that data, run: shoal stack rollback {}",
        unannounced.join("\n"),
        draft.stack
    )))
}

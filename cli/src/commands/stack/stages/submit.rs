//! The third stage: hands a plan to the cluster in one write, or prints it for `--dry-run`.
//!
//! Until that write, the command is only an entry in the stack's history, and some files that no service uses. So the client
//! may die at any point, and any number of clients may be at work.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde_json::Value;
use shoal_plan::Preparation;
use shoal_protocol::docker_api::{Created, KnownError, ReleaseStatus};
use shoal_protocol::stack::Request;
use shoal_release::report::Outline;
use shoal_release::{Change, PLAN_BYTES_MAX, Purpose, Submission};
use tokio::time::{sleep, timeout};

use super::plan::Planned;
use super::project::Images;
use super::record;
use super::signals::Signals;
use crate::client::Client;
use crate::commands::route::deployed;
use crate::commands::volume;
use crate::error::CliError;
use crate::output::{print_line, warn};
use crate::progress::POLL_INTERVAL;
use crate::registry::{self, RegistryArgs, is_on_a_node};

mod author;
mod flags;
mod objects;

pub(crate) use flags::ReleaseArgs;

/// Upper bound on the plans of one command. A running release outdates a plan with each service that it writes.
const PLANS_MAX: usize = 200;

/// Timeout for noting a failure in the history. The cluster may be what has failed.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);

/// A command from its beginning to its submission.
pub(crate) struct Submitter<'a> {
    client: &'a Client,
    stack: String,
    args: &'a ReleaseArgs,
    signals: &'a mut Signals,
    request: Request,
}

/// A release that the cluster has, with what it was made from.
pub(crate) struct Submitted {
    /// The identifier of the release, as the API shows it.
    pub(crate) id: String,
    pub(crate) outline: Outline,
    pub(crate) planned: Planned,
}

/// What a command does only once, however often it plans.
#[derive(Default)]
struct Once {
    /// The images, until they are sent.
    images: Option<Images>,
    printed: BTreeSet<String>,
    /// The services whose pause for a move of their data was estimated.
    estimated: BTreeSet<String>,
    /// True if any of its drafts has had something to do.
    has_changes: bool,
    /// The message of the last conflict.
    conflict: String,
}

impl<'a> Submitter<'a> {
    /// Adds a command to the history of its stack. `request` needs no identifier and no author.
    pub(crate) async fn begin(
        client: &'a Client,
        stack: &str,
        request: Request,
        args: &'a ReleaseArgs,
        signals: &'a mut Signals,
    ) -> Result<Self, CliError> {
        let mut request = Request {
            id: RandomState::new().hash_one(std::process::id()),
            is_detached: args.detach,
            ..request
        };
        if !args.dry_run {
            let begin = async {
                record::require_level(client, "changing a stack with 'shoal stack'").await?;
                request.author = author::author(client).await;
                client
                    .post::<_, Value>(&record::path(stack, "/commands"), &request)
                    .await
            };
            signals.interrupt(begin).await?;
        }
        Ok(Self {
            client,
            stack: stack.to_owned(),
            args,
            signals,
            request,
        })
    }

    /// Notes in the history that a deployment has failed before it could begin, as with an invalid file.
    pub(crate) async fn note_failure(
        client: &Client,
        stack: &str,
        args: &ReleaseArgs,
        signals: &mut Signals,
    ) {
        let begin = Submitter::begin(client, stack, Request::default(), args, signals);
        if let Ok(Ok(submitter)) = timeout(ABANDON_TIMEOUT, begin).await {
            submitter
                .abandon("its Compose file could not be read")
                .await;
        }
    }

    /// Returns the identifier of the command.
    pub(crate) fn id(&self) -> u64 {
        self.request.id
    }

    /// Runs work before the submission. A failure or a signal ends the command.
    pub(crate) async fn prepare<T>(
        &mut self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        let result = self.signals.interrupt(work).await;
        self.end_on_failure(result).await
    }

    async fn end_on_failure<T>(&self, result: Result<T, CliError>) -> Result<T, CliError> {
        // The error is not stored, as it may quote a password.
        match &result {
            Ok(_) => {}
            Err(CliError::Exited(_)) => {
                warn(&["Interrupted. No service was changed.".to_owned()]);
                self.abandon("it was interrupted before its submission")
                    .await;
            }
            Err(_) => self.abandon("it failed before its submission").await,
        }
        result
    }

    /// Notes in the history that the command ends without a submission. If that fails, it counts as killed.
    pub(crate) async fn abandon(&self, cause: &str) {
        if !self.args.dry_run {
            let path = record::path(
                &self.stack,
                &format!("/abandon?release={}", ReleaseStatus::format_id(self.id())),
            );
            let _ = timeout(ABANDON_TIMEOUT, self.client.post::<_, Value>(&path, &cause)).await;
        }
    }

    /// Plans and submits until a plan is not outdated on its arrival. Returns `None` after a dry run.
    pub(crate) async fn submit(
        mut self,
        images: Images,
        mut plan: impl AsyncFnMut() -> Result<Planned, CliError>,
    ) -> Result<Option<Submitted>, CliError> {
        let (client, args, request) = (self.client, self.args, self.request.clone());
        let mut once = Once {
            images: Some(images),
            ..Once::default()
        };
        if args.dry_run {
            return once
                .print_dry_run(&self.prepare(plan()).await?)
                .map(|()| None);
        }

        for _ in 0..PLANS_MAX {
            let attempt = async {
                let planned = plan().await?;
                let submission = once.upload(client, args, &request, &planned).await?;
                Ok((planned, submission))
            };
            let attempt = self.signals.interrupt(attempt).await;

            if !attempt
                .as_ref()
                .is_err_and(|error| once.is_new_conflict(error))
                && let (planned, submission) = self.end_on_failure(attempt).await?
                && let Some(warnings) = self.send(&submission).await?
            {
                if let Some(running) = &planned.cluster.record.running {
                    warn(&[format!(
                        "Superseding {}, which has not finished",
                        running.entry.request.title()
                    )]);
                }
                once.warn(warnings);
                if !once.has_changes {
                    print_line("nothing to change")?;
                }

                let id = ReleaseStatus::format_id(request.id);
                return Ok(Some(Submitted {
                    id,
                    outline: Outline::of(&submission.plan),
                    planned,
                }));
            }
            sleep(POLL_INTERVAL).await;
        }

        self.abandon("other commands kept changing the stack").await;
        Err(CliError::Failed(format!(
            "no service was changed, as other commands keep changing stack {}; try again later",
            self.stack
        )))
    }

    /// Returns the daemon's warnings; `None` if the plan is outdated.
    async fn send(&mut self, submission: &Submission) -> Result<Option<Vec<String>>, CliError> {
        let path = record::path(&self.stack, "/releases");
        match self
            .signals
            .defer(self.client.post::<_, Created>(&path, submission))
            .await
        {
            Ok(created) => Ok(Some(created.warnings)),
            Err(error) if error.is(KnownError::OutOfSequence) => Ok(None),
            // The watcher finds out whether it has.
            Err(error) if error.is_outage() => Ok(Some(vec![format!(
                "the release may not have arrived: {error}"
            )])),
            Err(error) => {
                self.abandon("its submission was refused or interrupted")
                    .await;
                Err(error)
            }
        }
    }
}

impl Once {
    fn print_dry_run(&self, Planned { draft, .. }: &Planned) -> Result<(), CliError> {
        warn(&draft.warnings);
        let mut lines = Vec::from_iter(self.images.iter().flat_map(Images::describe));
        lines.extend(draft.describe());
        if lines.is_empty() {
            lines.push("nothing to change".to_owned());
        }
        lines.iter().try_for_each(|line| print_line(line))
    }

    /// Sends the images and creates the objects of a draft. Returns its submission.
    async fn upload(
        &mut self,
        client: &Client,
        args: &ReleaseArgs,
        request: &Request,
        Planned { draft, cluster }: &Planned,
    ) -> Result<Submission, CliError> {
        // The submission would be refused, and leave the uploads behind.
        let order = request.check_order(&cluster.record.history, !draft.describe().is_empty());
        order.map_err(|error| CliError::Failed(error.to_string()))?;

        self.warn(draft.warnings.clone());
        self.print(draft.describe_notes())?;
        if let Some(images) = self.images.take() {
            self.has_changes |= !images.describe().is_empty();
            // No later plan sends them again, so this is no conflict.
            images.send(client).await.map_err(|error| {
                if error.is_conflict() {
                    CliError::Failed(error.to_string())
                } else {
                    error
                }
            })?;
        }
        self.has_changes |= !draft.describe().is_empty();

        let mut prepared = Preparation::default();
        if !args.skip_checks && draft.purpose != Purpose::Removal {
            let specs = cluster
                .services_of(&draft.stack)
                .map(|service| &service.spec);
            prepared.routes = deployed::working(client, specs).await?;
        }
        for spec in draft.idle_specs() {
            let image = &spec.task_template.container_spec.image;
            prepared
                .present_images
                .extend(is_on_a_node(client, image).await?.then(|| image.clone()));
        }

        prepared.file_ids = objects::create(client, draft).await?;
        self.print(
            draft
                .storage
                .iter()
                .map(|new| format!("Creating {}", shoal_plan::describe_storage(new))),
        )?;

        let mut submission = draft.submission(request.clone(), args.settings(), &prepared, cluster);
        for step in submission
            .plan
            .steps
            .iter()
            .filter(|step| step.change != Change::Keep)
        {
            let (name, image) = (
                &step.spec.name,
                &step.spec.task_template.container_spec.image,
            );
            if self.estimated.insert(name.clone()) {
                volume::estimate_pause(client, &step.spec, cluster.spec(name)).await;
            }

            let with_registry_auth = args.with_registry_auth && !cluster.kept_logins.contains(name);
            let login = registry::header(
                image,
                RegistryArgs {
                    with_registry_auth,
                    ..RegistryArgs::default()
                },
            )
            .await?;
            submission
                .logins
                .extend(login.map(|login| (name.clone(), login)));
        }
        check_size(&submission)?;
        Ok(submission)
    }

    /// Returns true if another plan may succeed. A conflict with another command does not occur twice in a row, since the next
    /// plan knows what that command has written.
    fn is_new_conflict(&mut self, error: &CliError) -> bool {
        let message = error.to_string();
        error.is_conflict() && std::mem::replace(&mut self.conflict, message.clone()) != message
    }

    /// Prints the warnings that are new.
    fn warn(&mut self, mut warnings: Vec<String>) {
        warnings.retain(|warning| self.printed.insert(warning.clone()));
        warn(&warnings);
    }

    /// Prints the lines that are new.
    fn print(&mut self, lines: impl IntoIterator<Item = String>) -> Result<(), CliError> {
        let mut new = lines
            .into_iter()
            .filter(|line| self.printed.insert(line.clone()));
        new.try_for_each(|line| print_line(&line))
    }
}

/// Fails for a submission that the daemon would not read to its end.
fn check_size(submission: &Submission) -> Result<(), CliError> {
    let bytes = serde_json::to_vec(submission).map_or(0, |body| body.len());
    if bytes <= PLAN_BYTES_MAX {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "the specs of this release have {} MiB, and the limit is {} MiB; move large values into configs, or deploy some services \
         at a time with --service",
        bytes.div_ceil(1 << 20),
        PLAN_BYTES_MAX >> 20
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_is_final_when_it_occurs_twice_in_a_row() {
        let taken = |name| CliError::Conflict(format!("secret {name} already exists"));
        let gone = CliError::Daemon {
            status: 404,
            message: "service a not found".to_owned(),
        };
        let cancelled = CliError::Failed("cancelled".to_owned());

        let mut once = Once::default();
        let repeats = [gone, taken("v2"), taken("v3"), taken("v3"), cancelled]
            .map(|error| once.is_new_conflict(&error));
        assert_eq!(repeats, [true, true, true, false, false]);
    }
}

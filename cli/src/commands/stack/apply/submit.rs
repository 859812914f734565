//! Submits a release to the cluster, and then watches it.

use std::hash::{BuildHasher, RandomState};

use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, File, ReleaseStatus};
use shoal_release::report::Outline;
use shoal_release::{Change, PLAN_BYTES_MAX, Submission};

use super::{ApplyArgs, Executor, check_volumes};
use crate::client::{Client, escape};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::copier::Copier;
use crate::commands::stack::narrator::{Narrator, print_line};
use crate::commands::stack::plan::Plan;
use crate::commands::stack::watch::{self, End, Watcher};
use crate::commands::stack::{author, releases};
use crate::error::CliError;
use crate::output::warn;

/// A release that the cluster has, with the plan and the snapshot that it was made from.
pub(crate) struct Submitted {
    pub(crate) receipt: Receipt,
    pub(crate) plan: Plan,
    pub(crate) cluster: Cluster,
}

/// What a client knows of the release that it has submitted.
pub(crate) struct Receipt {
    id: u64,
    outline: Outline,
}

impl Executor<'_> {
    /// Hands a release to the cluster. Returns `None` if it is too large.
    pub(super) async fn submit(
        &self,
        plan: &shoal_release::Plan,
        revision: u64,
    ) -> Result<Option<Receipt>, CliError> {
        let mut submission = self.submission(plan, revision).await?;
        if serde_json::to_vec(&submission).is_ok_and(|body| body.len() > PLAN_BYTES_MAX / 2) {
            return Ok(None);
        }

        releases::announce_supersession(&self.cluster.releases);
        let (stack, id) = (&self.plan.stack, submission.id);
        let outline = Outline::of(plan);
        let request = self.lock.submit(async |lock| {
            submission.lock = lock;
            let created: Created = self
                .client
                .post(&releases::path(stack), &submission)
                .await?;
            self.lock
                .set_interrupt_message(watch::hints(stack, &outline));
            Ok(created)
        });
        match self.lock.defer_interrupt(request).await {
            Ok(created) => self.warn_once(created.warnings),
            Err(CliError::Daemon { status: 413, .. }) => return Ok(None),
            // Once the lock is gone, the submission has happened or never will. The watcher finds out which.
            Err(error) if error.is_outage() => {
                warn(&[format!("the release may not have arrived: {error}")])
            }
            Err(error) => return Err(error),
        }
        Ok(Some(Receipt { id, outline }))
    }

    async fn submission(
        &self,
        plan: &shoal_release::Plan,
        revision: u64,
    ) -> Result<Submission, CliError> {
        let mut submission = Submission {
            id: RandomState::new().hash_one(std::process::id()),
            revision,
            author: author(self.client).await,
            is_detached: self.args.detach,
            plan: shoal_release::Plan {
                is_detached: false,
                outage_max: None,
                ..plan.clone()
            },
            new_images: self.cluster.new_images.clone(),
            ..Submission::default()
        };

        for step in plan.steps.iter().filter(|step| step.change != Change::Keep) {
            if let Some(login) = self.login(&step.spec).await? {
                submission.logins.insert(step.spec.name.clone(), login);
            }
        }
        for file in &self.plan.unused_files {
            let kind = if file.kind == Kind::Secret.name() {
                Kind::Secret
            } else {
                Kind::Config
            };
            submission.unused_files.push((kind, file.id.clone()));
        }
        Ok(submission)
    }
}

impl ApplyArgs {
    /// Follows a release if one was submitted. The stack is no longer locked.
    pub(crate) async fn watch(
        &self,
        client: &Client,
        submitted: Option<Submitted>,
    ) -> Result<(), CliError> {
        let Some(Submitted {
            receipt,
            plan,
            cluster,
        }) = submitted
        else {
            return Ok(());
        };

        let (stack, id) = (plan.stack.as_str(), ReleaseStatus::format_id(receipt.id));
        let watcher = Watcher {
            stack,
            narrator: Narrator::of_plan(&plan, self.quiet),
            copier: Some(Copier::new(stack, id.clone(), self.quiet)),
            is_detached: self.detach,
            outline: receipt.outline,
            id,
        };
        let mut volumes = Ok(());
        let end = watcher.run(client, async |client| {
            name_removed_files(client, &plan).await;
            volumes = check_volumes(client, &plan, &cluster).await;
        });

        if end.await? == End::Left && self.detach && !self.quiet {
            warn(&[format!(
                "To follow the release, run: shoal stack watch {stack}"
            )]);
        }
        volumes
    }
}

/// The cluster keeps a file to which a service can still roll back.
async fn name_removed_files(client: &Client, plan: &Plan) {
    for file in &plan.unused_files {
        let stored = client
            .get::<File>(&format!("/{}s/{}", file.kind, escape(&file.id)))
            .await;
        if stored.is_err_and(|error| error.is_not_found()) {
            // A closed output does not change the result.
            let _ = print_line(&format!("Removing {} {}", file.kind, file.name));
        }
    }
}

//! The second stage: reads the cluster, has the package `shoal-plan` draft the changes, and has the daemon review them.
//! It changes nothing, so it can be repeated.

use shoal_protocol::docker_api::ReleaseStatus;
use std::io::Cursor;
use std::time::{Duration, Instant};

use hyper::Method;
use shoal_compose::Stack;
use shoal_plan::{
    Action, Cluster, Deployment, Draft, MergeCheck, Options, Question, Selection, review,
};
use tokio::time::sleep;

use super::project::Project;
use super::record;
use crate::client::{Client, decode};
use crate::commands::volume;
use crate::error::CliError;
use crate::output::warn;

mod images;
mod question;
mod snapshot;
mod unchanged_files;

pub(crate) use images::ResolveImage;
pub(crate) use snapshot::read as read_cluster;

/// Upper bound on the wait for a running release, unless the user sets a timeout.
const WAIT_MAX: Duration = Duration::from_mins(30);
/// Time between two looks at that release.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// A draft with the snapshot that it was made from.
pub(crate) struct Planned {
    pub(crate) draft: Draft,
    pub(crate) cluster: Cluster,
}

/// The flags that shape the plan of a deployment.
pub(crate) struct DeployFlags<'a> {
    /// The values of `--service`.
    pub(crate) services: &'a [String],
    pub(crate) prunes: bool,
    pub(crate) migrate_data: Option<bool>,
    pub(crate) resolve_image: ResolveImage,
    pub(crate) with_registry_auth: bool,
    pub(crate) skips_checks: bool,
    pub(crate) is_dry_run: bool,
    pub(crate) timeout: Option<Duration>,
}

/// Plans the deployment of one project, as often as it is asked to.
pub(crate) struct Planner<'a> {
    client: &'a Client,
    flags: DeployFlags<'a>,
    project: Project,
    /// The user's answer about the migration of data, with the question. It holds for later plans too.
    answer: Option<(Question, bool)>,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(client: &'a Client, flags: DeployFlags<'a>, project: Project) -> Self {
        Self {
            client,
            flags,
            project,
            answer: None,
        }
    }

    /// Plans from the present state of the cluster, and asks what to do if that would leave data behind.
    pub(crate) async fn plan(&mut self) -> Result<Planned, CliError> {
        loop {
            let (mut cluster, selection) = self.read_cluster().await?;
            let stack = self.complete_stack(&selection, &mut cluster).await?;
            let mut options = Options {
                prunes: self.flags.prunes,
                migrates: self.flags.migrate_data == Some(true),
                skips_checks: self.flags.skips_checks,
                selection,
            };

            let mut draft = self.reviewed_draft(&stack, &options, &mut cluster).await?;
            if self.needs_answer(&draft.question)? {
                let answer = self
                    .answer
                    .as_ref()
                    .filter(|(asked, _)| question::is_same(asked, &draft.question));
                let Some(&(_, migrates)) = answer else {
                    // The cluster may change while the user thinks.
                    let migrates = question::ask(&draft.question).await?;
                    self.answer = Some((draft.question, migrates));
                    continue;
                };

                if migrates {
                    options.migrates = true;
                    draft = self.reviewed_draft(&stack, &options, &mut cluster).await?;
                }
            }
            return Ok(Planned { draft, cluster });
        }
    }

    /// Reads the cluster, once it runs no release that a deployment of only some services has to wait for.
    async fn read_cluster(&self) -> Result<(Cluster, Selection), CliError> {
        let (name, since) = (&self.project.stack.name, Instant::now());
        loop {
            let cluster = snapshot::read(self.client, name).await?;
            let selection = Selection::new(&self.project.stack, self.flags.services, |name| {
                cluster.spec(name).is_some()
            })?;
            let awaited = shoal_plan::awaited_release(&cluster.record, &selection);
            let Some(release) = awaited.filter(|_| !self.flags.is_dry_run) else {
                return Ok((cluster, selection));
            };

            let title = ReleaseStatus::new(name, &release.entry, true).title();
            warn(&[format!(
                "Waiting for {title}, which changes other services; a deployment without --service supersedes it"
            )]);
            let limit = self.flags.timeout.unwrap_or(WAIT_MAX);
            while shoal_plan::awaited_release(&record::state(self.client, name).await?, &selection)
                .is_some()
            {
                if since.elapsed() >= limit {
                    return Err(CliError::Failed(format!(
                        "nothing was changed, as {title} still runs after {} s; see 'shoal stack watch {name}'",
                        limit.as_secs()
                    )));
                }
                sleep(WAIT_INTERVAL).await;
            }
        }
    }

    /// Returns the stack with its images pinned, and adds what the cluster says about its services to the snapshot.
    async fn complete_stack(
        &mut self,
        selection: &Selection,
        cluster: &mut Cluster,
    ) -> Result<Stack, CliError> {
        let (client, flags) = (self.client, &self.flags);
        let mut stack = self.project.stack.clone();
        self.project
            .built
            .keep_running_images(&mut stack, |name| cluster.spec(name));
        images::pin_selected(
            client,
            flags.resolve_image,
            flags.with_registry_auth,
            &mut stack,
            selection,
            cluster,
        )
        .await?;

        let specs = stack.services.iter().map(|service| &service.spec);
        snapshot::read_eligible(client, cluster, specs.collect()).await?;
        unchanged_files::keep_ungrouped(client, &stack.name, &mut self.project.sources, cluster)
            .await?;
        Ok(stack)
    }

    async fn reviewed_draft(
        &self,
        stack: &Stack,
        options: &Options,
        cluster: &mut Cluster,
    ) -> Result<Draft, CliError> {
        loop {
            let mut draft = self.draft(stack, options, cluster).await?;
            let response = snapshot::review(self.client, &review::request(&draft, cluster)).await?;

            // A file of an old revision cannot be reused if it is dropped to free space. Each round rules one out.
            if response
                .dropped_files
                .iter()
                .any(|id| cluster.unchanged_files.contains(id))
            {
                cluster.dropped_files.extend(response.dropped_files);
                continue;
            }
            review::apply(&mut draft, response, options.migrates, cluster)?;
            return Ok(draft);
        }
    }

    async fn draft(
        &self,
        stack: &Stack,
        options: &Options,
        cluster: &mut Cluster,
    ) -> Result<Draft, CliError> {
        let client = self.client;
        let mut deployment =
            Deployment::new(stack.clone(), &self.project.sources, options, cluster)?;
        if let Some(paths) = deployment.host_paths(cluster) {
            snapshot::read_volumes(client, cluster).await?;
            snapshot::read_paths(client, cluster, &paths).await?;
        }

        let choices = snapshot::choose_nodes(client, &deployment.translate(cluster)?).await?;
        let stack = deployment.place(&choices, cluster)?;
        unchanged_files::find(client, stack, cluster).await?;
        snapshot::read_image_users(client, cluster, stack).await;

        let mut draft = deployment.finish(cluster)?;
        for check in std::mem::take(&mut draft.merge_checks) {
            let answer = overwritten_files(client, &check).await;
            if let Some(message) = check.describe(answer.map_err(|error| error.to_string())) {
                draft.ask_without_copy(message);
            }
        }
        Ok(draft)
    }

    /// Returns true if the user has to be asked. Fails if the flags rule the deployment out, or if nobody can be asked.
    fn needs_answer(&self, question: &Question) -> Result<bool, CliError> {
        question::require_chosen_writers(question)?;
        if self.flags.migrate_data == Some(true) {
            question::require_complete(question)?;
        }
        if self.flags.migrate_data.is_some() || question.changes.is_empty() {
            return Ok(false);
        }

        if !question::can_ask() {
            return Err(question::unanswered(question));
        }
        Ok(!self.flags.is_dry_run)
    }
}

/// Plans the return to the revision or commit `to`, or the undo of the last deployment.
pub(crate) async fn rollback(
    client: &Client,
    stack: &str,
    to: Option<&str>,
    is_dry_run: bool,
) -> Result<Planned, CliError> {
    let mut cluster = snapshot::read(client, stack).await?;
    let (members, _) = shoal_plan::rollback::target(stack, to, &cluster)?;
    let specs = Vec::from_iter(members.iter().filter_map(|member| member.previous.as_ref()));
    let configs = specs
        .iter()
        .flat_map(|spec| &spec.task_template.container_spec.configs);
    snapshot::read_configs(
        client,
        &mut cluster,
        configs.map(|config| &*config.config_name).collect(),
    )
    .await?;
    snapshot::read_eligible(client, &mut cluster, specs).await?;

    let mut draft = shoal_plan::rollback::draft(stack, to, &cluster)?;
    let response = snapshot::review(client, &review::request(&draft, &cluster)).await?;
    review::apply(&mut draft, response, false, &cluster)?;

    // Nodes keep the images of a plain rollback, which must not wait for one that is slow to list them.
    if to.is_some() || is_dry_run {
        for step in draft
            .services
            .iter()
            .filter(|step| step.action != Action::Keep)
        {
            let running = cluster.services.get(&step.spec.name);
            draft
                .warnings
                .extend(images::check_exists(client, &step.spec, running).await?);
        }
    }
    Ok(Planned { draft, cluster })
}

/// Plans the removal of a stack.
pub(crate) async fn removal(client: &Client, stack: &str) -> Result<Planned, CliError> {
    let cluster = snapshot::read(client, stack).await?;
    Ok(Planned {
        draft: shoal_plan::removal::draft(stack, &cluster),
        cluster,
    })
}

async fn overwritten_files(client: &Client, check: &MergeCheck) -> Result<Vec<String>, CliError> {
    let path = volume::path(&check.holder.name, "/conflicts", &check.holder.node_id);
    decode(
        &client
            .upload(Method::POST, &path, Cursor::new(check.archive.clone()))
            .await?,
    )
}

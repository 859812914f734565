//! Executes a plan, or prints it for `--dry-run`.
//!
//! The client creates what the services need, and then submits their release. Only a release that is too large to store
//! is left to the client's own driver.

use std::cell::Cell;
use std::time::Duration;

use shoal_protocol::Kind;
use shoal_protocol::text::units::{Nanos, UnitError};

use super::build::Images;
use super::cluster::Cluster;
use super::lock::{self, Lock, Purpose};
use super::narrator::print_line;
use super::outcome::Outcome;
use super::plan::{Plan, RecordChange};
use super::{history, history_record, migrate_data, refusal, rollback_record};
use crate::client::Client;
use crate::commands::route::deployed::Baseline;
use crate::commands::volume;
use crate::error::CliError;
use crate::output::warn;

mod cleanup;
mod driver;
mod handover;
mod objects;
mod release_plan;
mod services;
mod submit;

use submit::Receipt;
pub(super) use submit::Submitted;

/// Flags of the commands that carry out a plan.
#[derive(Debug, clap::Args)]
pub(super) struct ApplyArgs {
    /// Exit once the services are written, instead of waiting for the result
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    detach: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Replace tasks without checking their responses, watching them, or undoing the release
    #[arg(long)]
    pub(super) skip_checks: bool,
    /// Fail if the services have not converged in this time (e.g. 90s or 5m; 0 for no limit)
    #[arg(long, value_parser = duration, default_value = "0", value_name = "DURATION")]
    timeout: Duration,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub(super) with_registry_auth: bool,
}

impl ApplyArgs {
    /// Runs `work` while holding the lock of a stack. A dry run takes no lock.
    pub(super) async fn locked(
        &self,
        client: &Client,
        stack: &str,
        purpose: Purpose<'_>,
        work: impl AsyncFnOnce(&Lock<'_>) -> Result<Option<Submitted>, CliError>,
    ) -> Result<Option<Submitted>, CliError> {
        let purpose = if self.dry_run { Purpose::Look } else { purpose };
        let has_changes = Cell::new(false);
        let result = lock::hold(
            client,
            stack,
            purpose,
            self.wait_limit(),
            &has_changes,
            work,
        )
        .await;
        if result.is_err() && matches!(purpose, Purpose::Deploy(_)) && !has_changes.get() {
            refusal::mark(client, stack).await;
        }
        result
    }

    /// Returns how long to wait for another deployment.
    pub(super) fn wait_limit(&self) -> Duration {
        self.limit().unwrap_or(lock::WAIT_MAX)
    }

    fn limit(&self) -> Option<Duration> {
        Some(self.timeout).filter(|timeout| !timeout.is_zero())
    }
}

/// Parses a duration. A number alone means seconds, as for Compose's timeouts.
fn duration(text: &str) -> Result<Duration, UnitError> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => text.parse().map(|Nanos(nanos)| Duration::from_nanos(nanos)),
    }
}

/// A plan with the snapshot that it was made from.
pub(super) struct Executor<'a> {
    pub(super) client: &'a Client,
    pub(super) args: &'a ApplyArgs,
    pub(super) plan: &'a Plan,
    pub(super) cluster: &'a Cluster,
    pub(super) lock: &'a Lock<'a>,
}

impl Executor<'_> {
    /// Executes the plan. Returns a receipt if the cluster has taken its release over.
    pub(super) async fn run(&self, images: Images) -> Result<Option<Receipt>, CliError> {
        warn(&self.plan.warnings);
        let lines = [images.describe(), self.plan.describe()].concat();
        if lines.is_empty() {
            print_line("nothing to change")?;
        }
        if self.args.dry_run {
            lines.iter().try_for_each(|line| print_line(line))?;
            return Ok(None);
        }

        for note in self.plan.describe_notes() {
            print_line(&note)?;
        }
        images.send(self.client).await?;
        self.lock.confirm().await?;

        let baseline = self.baseline().await?;
        let entry = history::begin(
            self.client,
            self.plan,
            baseline.statuses.clone(),
            self.cluster,
        )
        .await;
        let revision = entry.as_ref().map_or(0, |entry| entry.revision);
        let (outcome, result) = match self.make_changes(&baseline, revision).await {
            Ok(Made::Submitted(receipt)) => return Ok(Some(receipt)),
            Ok(Made::Driven(outcome, result)) => (outcome, result),
            Err(error) => (Outcome::Failed, Err(error)),
        };

        // The history belongs to the command that has superseded this one.
        if let Some(entry) = entry
            && self.lock.confirm().await.is_ok()
        {
            entry.finish(self.client, outcome).await;
        }
        result.map(|()| None)
    }

    /// Returns true if the release is judged by its routes, and undone if it fails.
    fn is_checked(&self) -> bool {
        !self.args.skip_checks
    }

    /// Returns what the routes have to do after the changes.
    async fn baseline(&self) -> Result<Baseline, CliError> {
        if !self.is_checked() {
            return Ok(Baseline::default());
        }

        let stack = &self.plan.stack;
        let specs = self.cluster.services_of(stack).map(|service| &service.spec);
        let mut baseline = Baseline::take(self.client, specs).await?;

        // Neither a retry nor a rollback may succeed because the deployment before it has broken the site.
        if self.is_rollback() || rollback_record::is_unfinished(self.cluster, stack) {
            baseline.add_earlier(history_record::earlier_routes(self.cluster, stack));
        }
        if self.is_rollback() {
            baseline.forget_statuses();
        }
        Ok(baseline)
    }

    /// Creates the plan's objects, and then submits or drives its release.
    async fn make_changes(&self, baseline: &Baseline, revision: u64) -> Result<Made, CliError> {
        // The rollback record is stored before any other change, so that a deployment that fails halfway can be undone.
        match &self.plan.record {
            RecordChange::Replace(record) => {
                if let Some(record) = record {
                    self.create_file(Kind::Config, record).await?;
                }
                self.remove_records(self.cluster).await?;
            }
            RecordChange::Keep => {
                refusal::clear(self.client, self.cluster, &self.plan.stack).await?
            }
            RecordChange::Consume => {}
        }
        self.lock.note_changes();
        let ids = self.create_objects().await?;

        for step in &self.plan.services {
            let before = self.cluster.spec(&step.spec.name);
            volume::estimate_pause(self.client, &step.spec, before).await;
        }
        let plan = self.release_plan(baseline, &ids).await?;
        if let Some(receipt) = self.submit(&plan, revision).await? {
            return Ok(Made::Submitted(receipt));
        }

        warn(&["This release is too large for the cluster to store, so it needs this client until it ends".to_owned()]);
        self.lock.begin_writing().await?;
        driver::run(self, plan).await
    }
}

/// What has become of a plan's release.
enum Made {
    /// The cluster has it.
    Submitted(Receipt),
    /// The client has driven it, with this outcome for the history and this result of the command.
    Driven(Outcome, Result<(), CliError>),
}

/// Fails if services have left data behind without the plan announcing it, or if the cluster cannot say that.
async fn check_volumes(client: &Client, plan: &Plan, before: &Cluster) -> Result<(), CliError> {
    let mut names = plan.services.iter().map(|step| &step.spec.name);
    let had_volumes = names.any(|name| before.volumes_mounted_by(name).next().is_some());
    if !had_volumes {
        return Ok(());
    }

    let volumes = volume::replace::known(client).await.map_err(|error| {
        CliError::Failed(format!(
            "the new version runs, but the check that it has kept its data failed: {error}; deploy again to check"
        ))
    })?;
    let unannounced = migrate_data::unannounced(plan, before, &volumes);
    if unannounced.is_empty() {
        return Ok(());
    }

    Err(CliError::Failed(format!(
        "{}\nthe new version runs; to return to that data, run: shoal stack rollback {}",
        unannounced.join("\n"),
        plan.stack
    )))
}

/// Says which request has failed. An outage remains one.
fn failed(verb: &str, name: &str) -> impl FnOnce(CliError) -> CliError {
    move |error| {
        let message = format!("failed to {verb} {name}: {error}");
        if error.is_outage() {
            CliError::Disconnected(message)
        } else {
            CliError::Failed(message)
        }
    }
}

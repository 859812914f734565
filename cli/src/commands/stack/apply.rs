//! Executes a plan, or prints it for `--dry-run`.

use std::fmt::Display;
use std::time::Duration;

use shoal_protocol::spec::{FailureAction, ServiceSpec};
use shoal_protocol::units::{Nanos, UnitError};
use shoal_protocol::{Kind, Level};

use super::build::Images;
use super::cluster::Cluster;
use super::lock::{self, Lock, Purpose};
use super::outcome::Outcome;
use super::plan::{Action, Plan, RecordChange, ServiceStep};
use super::{history, history_record, migrate_data, rollback_record};
use crate::client::Client;
use crate::commands::cluster::node_loss;
use crate::commands::route::deployed::{Baseline, Routes};
use crate::commands::volume;
use crate::error::CliError;
use crate::output::{is_for_people, print, warn};
use crate::progress::{Changed, Watchdog};
use crate::table::printable;

mod handover;
mod legacy_handover;
mod objects;
mod services;
mod undo;
mod watch;

/// Flags of the commands that carry out a plan.
#[derive(Debug, clap::Args)]
pub(super) struct ApplyArgs {
    /// Exit immediately instead of waiting for the stack services to converge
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
        work: impl AsyncFnOnce(&Lock<'_>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let purpose = if self.dry_run { Purpose::Look } else { purpose };
        lock::hold(client, stack, purpose, self.wait_limit(), work).await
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

/// Why a plan has not succeeded. `done` counts the steps that were taken.
enum Abort {
    /// These services have failed, each for a reason.
    Services {
        failures: Vec<(Changed, String)>,
        done: usize,
    },
    /// A route does not work.
    Routes { routes: Routes, cause: &'static str },
    /// A write, a copy or a pull has failed.
    Step { error: CliError, done: usize },
    /// The command cannot continue, which says nothing about the release.
    Other(CliError),
}

impl Abort {
    fn of_step(error: CliError, done: usize) -> Self {
        match error {
            CliError::Exited(_) => Self::Other(error),
            _ => Self::Step { error, done },
        }
    }

    fn into_error(self) -> CliError {
        match self {
            Self::Services { failures, .. } => {
                let reasons = failures.into_iter().map(|(_, reason)| reason);
                CliError::Failed(Vec::from_iter(reasons).join("\n"))
            }
            Self::Routes { cause, .. } => CliError::Failed(cause.to_owned()),
            Self::Step { error, .. } | Self::Other(error) => error,
        }
    }
}

impl From<CliError> for Abort {
    fn from(error: CliError) -> Self {
        Self::Other(error)
    }
}

impl Executor<'_> {
    /// Executes the plan. A release that fails is undone. After an interruption, the changes so far stay.
    pub(super) async fn run(&self, images: Images) -> Result<(), CliError> {
        if self.args.skip_checks {
            let level = self.cluster.level.unwrap_or(Level::FIRST);
            level
                .require(Level::RELEASES, "--skip-checks")
                .map_err(|error| CliError::Failed(error.to_string()))?;
        }

        warn(&self.plan.warnings);
        let lines = [images.describe(), self.plan.describe(is_for_people())].concat();
        if lines.is_empty() {
            print_line("nothing to change")?;
        }
        if self.args.dry_run {
            return lines.iter().try_for_each(|line| print_line(line));
        }

        for note in self.plan.describe_notes() {
            print_line(&note)?;
        }
        images.send(self.client).await?;
        self.lock.confirm().await?;

        let baseline = self.baseline().await;
        let entry = history::begin(
            self.client,
            self.plan,
            baseline.statuses.clone(),
            self.cluster,
        )
        .await;
        let (outcome, result) = match self.make_changes(&baseline).await {
            Ok(outcome) => (outcome, Ok(())),
            Err(abort) => {
                let (outcome, error) = self.fail(abort).await;
                (outcome, Err(error))
            }
        };

        // The history belongs to the command that has superseded this one.
        if let Some(entry) = entry
            && self.lock.confirm().await.is_ok()
        {
            entry.finish(self.client, outcome).await;
        }
        result
    }

    /// Returns true if this command judges the release.
    fn is_checked(&self) -> bool {
        !self.args.detach && !self.args.skip_checks
    }

    /// Returns what the routes have to do after the changes.
    async fn baseline(&self) -> Baseline {
        if !self.is_checked() {
            return Baseline::default();
        }

        // A route may pass to another service, as in a rename.
        let stack = &self.plan.stack;
        let mut judged =
            Vec::from_iter(self.cluster.services_of(stack).map(|service| &service.spec));
        judged.retain(|spec| {
            let step = self.plan.step(&spec.name);
            step.is_none_or(|step| {
                step.spec.update_policy().failure_action != FailureAction::Continue
            })
        });
        let mut baseline = Baseline::take(self.client, judged.into_iter()).await;

        // A retry must not succeed because the first attempt has broken the site.
        if rollback_record::is_unfinished(self.cluster, stack) {
            baseline
                .statuses
                .extend(history_record::earlier_routes(self.cluster, stack));
        }
        baseline.required = &self.plan.release.fronts | &self.plan.release.sites;
        if self.plan.record == RecordChange::Consume {
            baseline.forget_statuses();
        }
        baseline
    }

    /// Makes the plan's changes and, unless detached, waits for the services. Nothing is pruned before they work.
    async fn make_changes(&self, baseline: &Baseline) -> Result<Outcome, Abort> {
        // The rollback record is stored before any other change, so that a deployment that fails halfway can be undone.
        if let RecordChange::Replace(record) = &self.plan.record {
            if let Some(record) = record {
                self.create_file(Kind::Config, record).await?;
            }
            self.remove_records().await?;
        }
        let ids = self.create_objects().await?;

        let watchdog = Watchdog::new(self.args.limit(), self.changed_steps().count());
        let written = self.write_services(&ids, &watchdog).await?;
        if self.args.detach {
            self.lock.confirm().await?;
            self.clean_up().await?;
            return Ok(Outcome::Detached);
        }

        let verified = self.while_waiting(self.verify(&written, baseline, &watchdog));
        let Some(routes) = verified.await?? else {
            return Ok(Outcome::Detached);
        };

        self.clean_up().await?;
        if self.plan.is_reviewed {
            let volumes = volume::replace::known(self.client).await?;
            warn(&migrate_data::unannounced(
                self.plan,
                self.cluster,
                &volumes,
            ));
        }
        routes.print(self.args.quiet);
        Ok(Outcome::Succeeded)
    }

    /// Waits for the services, their images and their routes. Returns `None` if the user interrupts the wait.
    async fn verify(
        &self,
        written: &[Changed],
        baseline: &Baseline,
        watchdog: &Watchdog,
    ) -> Result<Option<Routes>, Abort> {
        if !self.wait_for_services(written, baseline, watchdog).await? {
            return Ok(None);
        }
        if !self.args.quiet {
            node_loss::mention(self.client, |name| self.plan.step(name).is_some()).await?;
        }
        self.pull_idle_images()
            .await
            .map_err(|error| Abort::of_step(error, self.plan.services.len()))?;

        let is_new = self.changed_steps().next().is_some() || !self.plan.release.members.is_empty();
        let routes = Routes::check(
            self.client,
            self.routed_specs(),
            is_new && self.is_checked(),
            baseline,
        )
        .await;
        match routes.rejection(baseline) {
            Some(cause) => Err(Abort::Routes { routes, cause }),
            None => Ok(Some(routes)),
        }
    }

    /// Runs a wait during which a newer command may supersede this one.
    async fn while_waiting<T>(&self, wait: impl Future<Output = T>) -> Result<T, CliError> {
        let mut services = self.plan.written(self.plan.services.len());
        services.extend(self.plan.release.members.keys().map(String::as_str));
        self.lock.while_waiting(&services, wait).await
    }

    /// Returns the specs whose routes are checked. A site that the plan leaves out may depend on a service in it.
    fn routed_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let fronts = self
            .plan
            .release
            .fronts
            .iter()
            .filter(|name| self.plan.step(name).is_none());
        self.specs()
            .chain(fronts.filter_map(|name| self.cluster.spec(name)))
    }

    fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.plan.services.iter().map(|step| &step.spec)
    }

    fn changed_steps(&self) -> impl Iterator<Item = &ServiceStep> {
        let steps = self.plan.services.iter();
        steps.filter(|step| step.action != Action::Keep)
    }
}

fn print_line(line: &str) -> Result<(), CliError> {
    print(&format!("{}\n", printable(line)))
}

fn failed<E: Display>(verb: &str, name: &str) -> impl FnOnce(E) -> CliError {
    move |error| CliError::Failed(format!("failed to {verb} {name}: {error}"))
}

//! Executes a plan, or prints it for `--dry-run`.

use std::time::Duration;

use shoal_protocol::units::{Nanos, UnitError};
use shoal_protocol::{Kind, Level};
use shoal_release::Outcome as Ending;

use self::driver::{Driver, End, OUTAGE_MAX};
use super::build::Images;
use super::cluster::Cluster;
use super::lock::{self, Lock, Purpose};
use super::outcome::Outcome;
use super::plan::{Plan, RecordChange};
use super::{history, history_record, migrate_data, rollback_record};
use crate::client::Client;
use crate::commands::cluster::node_loss;
use crate::commands::route::deployed::{Baseline, Checker};
use crate::commands::volume;
use crate::error::CliError;
use crate::output::{is_for_people, print, warn};
use crate::progress::through_outage;
use crate::table::printable;

mod driver;
mod handover;
mod legacy_handover;
mod objects;
mod release_plan;
mod services;
mod stopped;
mod undo;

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

        let baseline = self.baseline().await?;
        let entry = history::begin(
            self.client,
            self.plan,
            baseline.statuses.clone(),
            self.cluster,
        )
        .await;
        let checker = Checker::new(self.client, baseline);
        let (outcome, result) = match self.make_changes(&checker).await {
            Ok((outcome, error)) => (outcome, error.map_or(Ok(()), Err)),
            Err(error) => (Outcome::Failed, Err(error)),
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

    /// Makes the plan's changes and, unless detached, waits for the services. Nothing is pruned before they work.
    /// Returns the outcome for the history, and the error of a release that has failed.
    async fn make_changes(
        &self,
        checker: &Checker<'_>,
    ) -> Result<(Outcome, Option<CliError>), CliError> {
        // The rollback record is stored before any other change, so that a deployment that fails halfway can be undone.
        if let RecordChange::Replace(record) = &self.plan.record {
            if let Some(record) = record {
                self.create_file(Kind::Config, record).await?;
            }
            self.remove_records(self.cluster).await?;
        }
        let ids = self.create_objects().await?;

        let plan = if self.is_checked() {
            self.checked_release_plan(checker.baseline())
        } else {
            self.release_plan()
        };
        let mut driver = Driver::new(self, checker, plan);
        let end = match driver.write(&ids).await? {
            Some(end) => end,
            None => driver.watch().await?,
        };

        let done = driver.steps_written();
        let (outcome, error) = match end {
            End::Undo(causes, undo) => self.fail(&causes, Some(&undo), done, checker).await,
            End::Finished(Ending::Failed(causes)) => self.fail(&causes, None, done, checker).await,
            End::Finished(ending) => {
                let outcome = self.conclude(ending)?;
                self.finish(outcome, checker).await?;
                return Ok((outcome, None));
            }
            End::Interrupted => {
                self.leave();
                return Ok((Outcome::Detached, None));
            }
        };
        Ok((outcome, Some(error)))
    }

    /// Returns the outcome of a release that has ended with a verdict, or without the need for one.
    fn conclude(&self, ending: Ending) -> Result<Outcome, CliError> {
        let stack = &self.plan.stack;
        let message = match ending {
            Ending::Succeeded => return Ok(Outcome::Succeeded),
            Ending::Detached => return Ok(Outcome::Detached),
            Ending::Failed(_) => return Ok(Outcome::Failed),
            Ending::Overtaken(name) => format!(
                "this deployment was overtaken: another update or a rollback has given {name} another version; see \
                 'shoal service inspect --pretty {name}', and deploy again if this one is still wanted"
            ),
            Ending::Unknown => format!(
                "the result is unknown, as the cluster has been out of reach for too long; nothing was undone; see \
                 'shoal stack ps {stack}', and run the command again to finish"
            ),
        };
        self.warn_of_unpruned();
        Err(CliError::Failed(message))
    }

    /// Cleans up after a release that has not failed, and reports its routes.
    async fn finish(&self, outcome: Outcome, checker: &Checker<'_>) -> Result<(), CliError> {
        through_outage(OUTAGE_MAX, async || self.lock.confirm().await).await?;
        if outcome == Outcome::Detached {
            return self.clean_up().await;
        }

        if !self.args.quiet {
            node_loss::mention(self.client, |name| self.plan.step(name).is_some()).await?;
        }
        self.clean_up().await?;
        if self.plan.is_reviewed {
            let volumes = volume::replace::known(self.client).await?;
            warn(&migrate_data::unannounced(
                self.plan,
                self.cluster,
                &volumes,
            ));
        }
        checker.print(self.args.quiet).await;
        Ok(())
    }

    /// Says what the cluster does after Ctrl-C.
    fn leave(&self) {
        let stack = &self.plan.stack;
        eprintln!(
            "Operation continuing in background.\nUse `shoal stack ps {stack}` to check progress."
        );
        warn(&self.plan.describe_interruption(self.plan.services.len()));
        self.lock.set_interrupt_message(Vec::new());
    }

    /// Returns the services that a newer command has to name in order to supersede this one.
    fn changed_services(&self) -> Vec<&str> {
        let mut services = self.plan.written(self.plan.services.len());
        services.extend(
            self.plan
                .release
                .members
                .iter()
                .map(|member| member.name.as_str()),
        );
        services
    }
}

fn print_line(line: &str) -> Result<(), CliError> {
    print(&format!("{}\n", printable(line)))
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

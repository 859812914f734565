//! Ends a release that has failed: explains why, and carries out its undo as a release of its own.

use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;
use shoal_protocol::{Kind, Level};
use shoal_release::{Cause, Outcome as Ending, Stay, Undo};

use super::driver::{Driver, End, OUTAGE_MAX};
use super::objects::NewIds;
use super::{ApplyArgs, Executor};
use crate::commands::route::deployed::Checker;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::failure::Report;
use crate::commands::stack::outcome::Outcome;
use crate::commands::stack::plan::{Action, RecordChange};
use crate::commands::stack::rollback;
use crate::commands::stack::rollback_record::{Previous, Record};
use crate::error::CliError;
use crate::output::warn;
use crate::progress::through_outage;

impl Executor<'_> {
    /// Ends a release that has failed after writing `done` steps. Returns its outcome for the history, and its error.
    pub(super) async fn fail(
        &self,
        causes: &[Cause],
        undo: Option<&Undo>,
        done: usize,
        checker: &Checker<'_>,
    ) -> (Outcome, CliError) {
        let report = Report::gather(
            self.client,
            causes,
            undo,
            &self.plan.services[..done],
            self.cluster,
        )
        .await;
        if undo.is_some() {
            // The undo may take minutes.
            warn(&report.reasons[..1]);
        }
        let is_route = |cause: &Cause| matches!(cause, Cause::Route { .. });
        let has_failed_route = causes.iter().any(is_route);
        if has_failed_route {
            checker.print(true).await;
        }
        warn(&report.details);

        if let Some(undo) = undo
            && let Err(error) = self.undo(undo, checker).await
        {
            warn(&[format!("failed to undo this deployment: {error}")]);
            self.offer_rollback(done, &report.rolled_back);
        }
        if undo.is_some() || !has_failed_route {
            // A migration may have broken the previous version too.
            checker.check_once().await;
            checker.print(true).await;
        }

        self.warn_of_unpruned();
        if undo.is_none() {
            self.offer_rollback(done, &report.rolled_back);
        }
        if !self.args.skip_checks && causes.iter().any(|cause| self.has_failed_a_check(cause)) {
            warn(&["To deploy this version without checks, add --skip-checks".to_owned()]);
        }

        let outcome = match causes.first() {
            _ if has_failed_route => Outcome::Unhealthy,
            Some(Cause::Refused(_)) => Outcome::Rejected,
            _ if undo.is_some() => Outcome::Rejected,
            Some(_) | None => Outcome::Failed,
        };
        (outcome, CliError::Failed(report.reasons.join("\n")))
    }

    fn has_failed_a_check(&self, cause: &Cause) -> bool {
        let Some((name, failure)) = cause.culprit() else {
            return matches!(cause, Cause::Route { .. });
        };
        let step = self.plan.step(name).filter(|_| !failure.is_fault_of_node());
        step.is_some_and(|step| step.action != Action::Create && step.spec.checks_readiness())
    }

    /// Returns the services of an undo to their previous specs, and names those that stay. The rollback record remains,
    /// so that `stack rollback` finds only those, and not the good deployment before.
    async fn undo(&self, undo: &Undo, checker: &Checker<'_>) -> Result<(), CliError> {
        for secret in &undo.replaced {
            let (name, service) = (&secret.name, &secret.service);
            warn(&[if secret.is_kept {
                format!("{name} is not rolled back, as {service} stays on its new value")
            } else {
                format!(
                    "{service} stays on the new value of {name}, but the site works with the old one, which the other services keep"
                )
            }]);
        }

        let mut end = self.run_undo(undo, checker).await?;
        let keeps_passwords = !matches!(end, End::Undo(..));
        if let End::Undo(_, fallback) = &end {
            warn(&[
                "The previous version fails with the new password, so it gets the old one back"
                    .to_owned(),
            ]);
            end = self.run_undo(fallback, checker).await?;
        } else if !undo.rebased.is_empty() {
            self.rebase_record(undo).await?;
        }

        let cluster = self.read_cluster().await?;
        for (name, stay) in &undo.staying {
            let state = cluster.services.get(name).and_then(Service::update_state);
            let paused = if state == Some(UpdateState::Paused) {
                "; while its update is paused, new tasks get the previous version"
            } else {
                ""
            };
            warn(&[format!("{name} is not rolled back, as {stay}{paused}")]);
        }

        match end {
            // The services have returned. The routes are reported next.
            End::Finished(Ending::Failed(causes))
                if causes
                    .iter()
                    .all(|cause| matches!(cause, Cause::Route { .. })) => {}
            End::Finished(Ending::Failed(causes)) | End::Undo(causes, _) => {
                let reasons = Vec::from_iter(causes.iter().map(Cause::to_string));
                return Err(CliError::Failed(reasons.join("\n")));
            }
            End::Finished(outcome) => self.conclude(outcome).map(drop)?,
            End::Interrupted => {}
        }

        // A rollback that has failed leaves the record of the deployment as it was.
        if self.is_rollback() {
            return Ok(());
        }
        let has_only_new_password = |name: &String| {
            let previous = undo.rebased.get(name).map(ServiceSpec::as_shown);
            keeps_passwords
                && previous.is_some()
                && previous == cluster.spec(name).map(ServiceSpec::as_shown)
        };
        let mut staying = undo.staying.iter();
        if staying.all(|(name, stay)| *stay == Stay::RanOnce || has_only_new_password(name)) {
            return self.mark_record_finished(&cluster).await;
        }
        self.advise_rollback();
        Ok(())
    }

    /// Replaces the rollback record with one whose specs have the passwords that an undo has kept.
    async fn rebase_record(&self, undo: &Undo) -> Result<(), CliError> {
        let (stack, cluster) = (&self.plan.stack, self.read_cluster().await?);
        let Some(mut record) = Record::last(&cluster, stack) else {
            return Ok(());
        };

        for previous in &mut record.services {
            if let Some(spec) = undo.rebased.get(&previous.name) {
                previous.spec = Some(spec.clone());
            }
        }
        if let Some(config) = record.to_config(&cluster, stack) {
            self.create_file(Kind::Config, &config).await?;
            self.remove_records(&cluster).await?;
        }
        Ok(())
    }

    /// Plans and runs the release that gives the returning services their specs.
    async fn run_undo(&self, undo: &Undo, checker: &Checker<'_>) -> Result<End, CliError> {
        let stack = &self.plan.stack;
        let previous = undo.returning.iter().map(|(name, spec)| Previous {
            name: name.clone(),
            spec: spec.clone(),
            runs_once: false,
        });
        let record = Record {
            services: previous.collect(),
        };

        let (plan, cluster) = through_outage(OUTAGE_MAX, async || {
            let mut cluster = Cluster::read(self.client, stack).await?;
            let plan =
                rollback::make_plan(self.client, stack, record.clone(), &mut cluster).await?;
            cluster.kept_logins = cluster.services.keys().cloned().collect();
            Ok((plan, cluster))
        })
        .await?;

        // The previous version has passed its checks before.
        let args = ApplyArgs {
            quiet: true,
            skip_checks: cluster.has_level(Level::RELEASES),
            ..*self.args
        };
        let executor = Executor {
            args: &args,
            plan: &plan,
            cluster: &cluster,
            ..*self
        };

        let mut names = plan.written(plan.services.len());
        names.extend(plan.pruned.iter().map(|removal| &*removal.name));
        if !names.is_empty() {
            warn(&[format!(
                "The release has failed. Rolling back {}",
                names.join(", ")
            )]);
            warn(&plan.warnings);
        }

        let planned = executor.release_plan();
        let release = shoal_release::Plan {
            sent_files: planned.sent_files,
            is_detached: planned.is_detached,
            timeout: planned.timeout,
            ..undo.plan(planned.steps)
        };

        let mut driver = Driver::new(&executor, checker, release);
        let end = driver.write(&NewIds::new()).await?;
        if driver.steps_written() == plan.services.len() {
            executor.remove(&plan.pruned).await?;
        }
        match end {
            Some(end) => Ok(end),
            None => driver.watch().await,
        }
    }

    async fn read_cluster(&self) -> Result<Cluster, CliError> {
        through_outage(OUTAGE_MAX, async || {
            Cluster::read(self.client, &self.plan.stack).await
        })
        .await
    }

    /// Suggests the command that undoes the first `done` steps, unless it would find nothing to undo.
    fn offer_rollback(&self, done: usize, rolled_back: &[String]) {
        let has_changes = self.plan.services[..done].iter().any(|step| {
            // A rollback does not restore the old spec of a one-shot service, as that would run it again.
            let runs_once = step.is_one_shot && step.action != Action::Create;
            step.action != Action::Keep && !runs_once && !rolled_back.contains(&step.spec.name)
        });
        if has_changes {
            self.advise_rollback();
        }
    }

    /// Without members, the stack has no version that has served.
    fn advise_rollback(&self) {
        if matches!(self.plan.record, RecordChange::Replace(Some(_)))
            && !self.plan.release.members.is_empty()
        {
            let stack = &self.plan.stack;
            warn(&[format!(
                "To undo this deployment, run: shoal stack rollback {stack}"
            )]);
        }
    }

    pub(super) fn warn_of_unpruned(&self) {
        for service in &self.plan.pruned {
            warn(&[format!("{} is not removed yet", service.name)]);
        }
    }
}

//! Explains why a release has failed, and returns its services to their previous version.

use shoal_protocol::Level;
use shoal_protocol::docker_api::Service;
use shoal_protocol::value::UpdateState;

use super::objects::NewIds;
use super::{Abort, ApplyArgs, Executor};
use crate::commands::route::deployed::{Baseline, Routes};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::outcome::Outcome;
use crate::commands::stack::plan::{Action, RecordChange, diff};
use crate::commands::stack::release::OnFailure;
use crate::commands::stack::rollback_record::{Previous, Record};
use crate::commands::stack::{failure, rollback};
use crate::error::CliError;
use crate::output::{is_for_people, warn};
use crate::progress::{Changed, Watchdog};

/// Number of attempts to write the previous specs. The cluster may begin a rollback itself meanwhile, and a write
/// of the release that was in doubt may still take effect.
const ATTEMPTS_MAX: usize = 3;

impl Executor<'_> {
    /// Returns true if the failure of this service undoes the release.
    pub(super) fn is_undone_by(&self, service: &Changed) -> bool {
        self.can_undo() && self.plan.release.members.contains_key(&service.name)
    }

    fn can_undo(&self) -> bool {
        let release = &self.plan.release;
        self.is_checked()
            && release
                .members
                .keys()
                .any(|name| release.returns(name, self.cluster))
    }

    /// Ends a deployment that has failed. Returns its outcome for the history, and its error.
    pub(super) async fn fail(&self, abort: Abort) -> (Outcome, CliError) {
        let all = self.plan.services.len();
        let mut rolled_back = Vec::new();
        let (outcome, done, undoes, message) = match &abort {
            Abort::Other(_) => return (Outcome::Failed, abort.into_error()),
            Abort::Step { error, done } => (Outcome::Rejected, *done, true, error.to_string()),
            Abort::Routes { routes, cause } => {
                routes.print(self.args.quiet);
                (Outcome::Unhealthy, all, true, (*cause).to_owned())
            }
            Abort::Services { failures, done } => {
                // A service that was broken before does not make the release a bad one.
                let undoes = *done < all
                    || failures
                        .iter()
                        .any(|(service, _)| self.is_undone_by(service));
                (
                    Outcome::Failed,
                    *done,
                    undoes,
                    self.explain(failures, &mut rolled_back).await,
                )
            }
        };

        let undoes = undoes && self.can_undo();
        if undoes && let Err(error) = self.undo().await {
            warn(&[format!("failed to undo this deployment: {error}")]);
            self.offer_rollback(done, &rolled_back);
        }
        if undoes || outcome == Outcome::Failed {
            // A migration may have broken the previous version too.
            Routes::check(self.client, self.specs(), false, &Baseline::default())
                .await
                .print(true);
        }

        self.warn_of_unpruned();
        if !undoes {
            self.offer_rollback(done, &rolled_back);
        }
        if self.has_failed_a_check(&abort) {
            warn(&["To deploy this version without checks, add --skip-checks".to_owned()]);
        }

        let outcome = if undoes && outcome == Outcome::Failed {
            Outcome::Rejected
        } else {
            outcome
        };
        (outcome, CliError::Failed(message))
    }

    fn has_failed_a_check(&self, abort: &Abort) -> bool {
        match abort {
            _ if self.args.skip_checks => false,
            Abort::Routes { .. } => true,
            Abort::Services { failures, .. } => failures.iter().any(|(service, _)| {
                let step = self.plan.step(&service.name);
                step.is_some_and(|step| {
                    step.action != Action::Create && step.spec.checks_readiness()
                })
            }),
            Abort::Step { .. } | Abort::Other(_) => false,
        }
    }

    /// Prints diagnostics for the services that failed, and returns their reasons. Adds those that the cluster has
    /// rolled back to `rolled_back`.
    async fn explain<'f>(
        &self,
        failures: &'f [(Changed, String)],
        rolled_back: &mut Vec<&'f str>,
    ) -> String {
        let mut reasons = Vec::new();
        for (service, reason) in failures {
            let mut explanation = failure::explain(self.client, service, self.cluster).await;
            warn(&explanation.lines);
            if explanation.is_rolled_back {
                rolled_back.push(&service.name);
            }

            explanation.is_rolled_back |=
                self.can_undo() && self.plan.release.returns(&service.name, self.cluster);
            match failure::in_plain_words(&service.name, reason, &explanation) {
                Some(plain) if is_for_people() => reasons.push(plain),
                Some(_) | None => reasons.push(reason.clone()),
            }
        }
        reasons.join("\n")
    }

    /// Returns the members of the release to their previous specs, and names those that stay. The rollback record
    /// remains, so that `stack rollback` finds only those, and not the good deployment before.
    async fn undo(&self) -> Result<(), CliError> {
        let stack = &self.plan.stack;
        let mut restored = self.restore_members().await;
        for _ in 1..ATTEMPTS_MAX {
            if matches!(
                restored,
                Err(Abort::Step { .. }
                    | Abort::Other(CliError::Failed(_) | CliError::Daemon { .. }))
            ) {
                restored = self.restore_members().await;
            }
        }

        let cluster = Cluster::read(self.client, stack).await?;
        let mut is_complete = true;
        for previous in Record::last(&cluster, stack).unwrap_or_default().services {
            let name = &previous.name;
            if let Some(member) = self.plan.release.members.get(name)
                && let Some(reason) = member.reason_to_stay(name, &cluster)
                && has_changed(&previous, &cluster)
            {
                let state = cluster.services.get(name).and_then(Service::update_state);
                let paused = if state == Some(UpdateState::Paused) {
                    "; while its update is paused, new tasks get the previous version"
                } else {
                    ""
                };
                warn(&[format!("{name} is not rolled back, as {reason}{paused}")]);
                is_complete &= *member == OnFailure::RanOnce;
            }
        }

        restored.map_err(Abort::into_error)?;
        if is_complete {
            return self.mark_record_finished(&cluster).await;
        }
        warn(&[format!(
            "To undo this deployment, run: shoal stack rollback {stack}"
        )]);
        Ok(())
    }

    async fn restore_members(&self) -> Result<(), Abort> {
        let stack = &self.plan.stack;
        self.lock.confirm().await?;
        let mut cluster = Cluster::read(self.client, stack).await?;
        let mut record = Record::last(&cluster, stack)
            .ok_or_else(|| CliError::Failed("it has no rollback record".to_owned()))?;
        record
            .services
            .retain(|previous| self.plan.release.returns(&previous.name, &cluster));

        let plan = rollback::make_plan(self.client, stack, record, &mut cluster).await?;
        cluster.kept_logins = cluster.services.keys().cloned().collect();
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

        let watchdog = Watchdog::new(self.args.limit(), names.len());
        let written = executor.write_services(&NewIds::new(), &watchdog).await?;
        executor.remove(&plan.pruned).await?;
        let baseline = Baseline::default();
        self.while_waiting(executor.wait_for_services(&written, &baseline, &watchdog))
            .await?
            .map(drop)
    }

    /// Suggests the command that undoes the first `done` steps, unless it would find nothing to undo.
    fn offer_rollback(&self, done: usize, rolled_back: &[&str]) {
        let has_changes = self.plan.services[..done].iter().any(|step| {
            // A rollback does not restore the old spec of a one-shot service, as that would run it again.
            let runs_once = step.is_one_shot && step.action != Action::Create;
            step.action != Action::Keep && !runs_once && !rolled_back.contains(&&*step.spec.name)
        });
        if has_changes && matches!(self.plan.record, RecordChange::Replace(Some(_))) {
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

fn has_changed(previous: &Previous, cluster: &Cluster) -> bool {
    match (&previous.spec, cluster.spec(&previous.name)) {
        (Some(old), Some(new)) => !old.has_same_tasks(new) || !diff::changes(old, new).is_empty(),
        (old, new) => old.is_some() || new.is_some(),
    }
}

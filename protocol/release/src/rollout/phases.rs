//! The work of each [`Phase`]. It ends with the next phase, or with an action.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::stack::Copies;

use super::{Phase, Rollout};
use crate::action::{Action, Operation, Outcome, Wait};
use crate::deadline::GRACE_FOR_NODE;
use crate::dependency::Condition;
use crate::failure::Cause;
use crate::handover::Preparation;
use crate::monitor::{Monitor, Verdict};
use crate::need::Need;
use crate::plan::{Change, Purpose};
use crate::routes::Confirmation;
use crate::slots::Services;
use crate::write::{Context, ServiceWrite};

/// Time before an undo removes a new service, in which those who watch fetch its last output.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// Upper bound on the services or objects that one write removes.
const REMOVALS_MAX: usize = 256;

/// The result of some work, unless an action interrupts it.
type Flow<T = ()> = ControlFlow<Action, T>;

impl Rollout {
    /// A rollback or an undo does not wait, since it has to act at once and changes no migration.
    pub(super) fn wait_for_migrations(
        &mut self,
        services: &Services<'_>,
        now: Time,
    ) -> Flow<Phase> {
        if matches!(self.plan.purpose, Purpose::Deployment | Purpose::Removal)
            && self.overtaken().is_none()
        {
            self.wait_for_end(services.values().copied(), services, now)?;
        }
        Continue(Phase::Writing)
    }

    pub(super) fn write(
        &mut self,
        copies: &Copies,
        services: &Services<'_>,
        now: Time,
    ) -> Flow<Phase> {
        while self.stored.steps < self.plan.steps.len() && self.overtaken().is_none() {
            let position = self.stored.steps;
            let ignored = self.check_dependencies(services, now)?;
            match self
                .stored
                .handovers
                .prepare(&self.plan, position, services, copies, now)
            {
                Some(Preparation::Perform(operation)) => return self.perform(operation, None),
                Some(Preparation::Wait(wait)) => return Break(Action::Wait(wait)),
                Some(Preparation::Fail(cause)) => return Break(self.fail(Some(cause), services)),
                None => {}
            }

            let step = &self.plan.steps[position];
            let service = services.get(step.spec.name.as_str()).copied();
            let write = ServiceWrite {
                context: self
                    .stored
                    .handovers
                    .context(&self.plan, position, services),
                ignored,
                ..ServiceWrite::new(position, step, service)
            };
            let monitor = if self.is_left_alone(step) {
                Monitor::of_steady()
            } else {
                Monitor::of_step(
                    &step.spec,
                    write.intent(service),
                    service,
                    self.plan.has_member(&step.spec.name),
                )
            };

            if write.edit.change != Change::Keep || write.context != Context::Alone {
                tracing::info!(service = step.spec.name, change = ?write.edit.change, "writing a service");
                return self.perform(Operation::Write(Box::new(write)), Some(monitor));
            }
            self.complete_step(monitor);
        }
        Continue(Phase::Converging)
    }

    pub(super) fn converge(&mut self, services: &Services<'_>, now: Time) -> Flow<Phase> {
        // What the failed release has created goes early, whether the previous version works or not.
        if self.plan.purpose == Purpose::Undo {
            if let Some(removal) = self.plan.pruned.first()
                && self.limits.elapsed(now) < REMOVAL_DELAY
            {
                return Break(Action::Wait(Wait::Removal(removal.name.clone())));
            }
            self.remove_services(services, now)?;
        }

        match self.unconverged() {
            Some(name) => Break(Action::Wait(Wait::Service(name.to_owned()))),
            None => Continue(Phase::Confirming),
        }
    }

    pub(super) fn confirm(
        &mut self,
        pulled: Option<&Result<(), String>>,
        services: &Services<'_>,
        now: Time,
    ) -> Flow<Phase> {
        if self.unconverged().is_some() {
            (self.converged_since, self.confirming_since) = (None, None);
            return Continue(Phase::Converging);
        }

        let converged = *self.converged_since.get_or_insert(now);
        if let Some(name) = self.watched_worker(services, now) {
            return Break(Action::Wait(Wait::Watch(name.to_owned())));
        }
        if let Some(name) = self.draining_backend(services)
            && now < converged + GRACE_FOR_NODE
        {
            return Break(Action::Wait(Wait::Drain(name.to_owned())));
        }

        // The routes come first: a service that was broken before must not hide that the release has broken the site.
        let since = *self.confirming_since.get_or_insert(now);
        match self.routes.confirm(&self.plan, services, since, now) {
            Confirmation::Passed => {}
            Confirmation::Pending(name) => return Break(Action::Wait(Wait::Route(name))),
            Confirmation::Failed(cause) => return Break(self.fail(Some(cause), services)),
            Confirmation::StillBroken(cause) => self.stored.causes.push(cause),
        }
        if !self.stored.causes.is_empty() {
            return Break(Action::Finish(Outcome::Failed(self.stored.causes.clone())));
        }

        match pulled {
            _ if self.plan.pulls.is_empty() || self.stored.has_pulled => {}
            None => return Break(Action::Wait(Wait::Pull)),
            Some(Ok(())) => self.stored.has_pulled = true,
            Some(Err(message)) => {
                return Break(self.fail(Some(Cause::Refused(message.clone())), services));
            }
        }

        match self.overtaken() {
            Some(outcome) => Break(Action::Finish(outcome)),
            None => Continue(Phase::Pruning),
        }
    }

    pub(super) fn prune(&mut self, services: &Services<'_>, now: Time) -> Flow<Phase> {
        self.remove_services(services, now)?;

        let obsolete = self.plan.obsolete.iter().skip(self.stored.removed_objects);
        let objects = Vec::from_iter(obsolete.take(REMOVALS_MAX).cloned());
        if !objects.is_empty() {
            return self.perform(Operation::RemoveObjects(objects), None);
        }

        tracing::info!("the release has succeeded");
        Break(Action::Finish(Outcome::Succeeded))
    }

    fn perform<T>(&mut self, operation: Operation, monitor: Option<Monitor>) -> Flow<T> {
        self.request = Some((operation.clone(), monitor));
        Break(Action::Perform(operation))
    }

    /// Returns the name of a written service that has no verdict yet.
    fn unconverged(&self) -> Option<&str> {
        let mut monitors = self.monitors();
        let open = monitors.find(|(_, monitor)| {
            !matches!(monitor.verdict(), Verdict::Converged | Verdict::Failed(_))
        });
        open.map(|(name, _)| name)
    }

    /// Returns the name of a worker whose new version has not outlasted its watch. What returns has served before.
    fn watched_worker(&self, services: &Services<'_>, now: Time) -> Option<&str> {
        if self.plan.purpose != Purpose::Deployment {
            return None;
        }

        let watched = self.monitors().find(|(name, monitor)| {
            let service = services.get(name);
            service.is_some_and(|service| monitor.is_watching(service, now))
        });
        watched.map(|(name, _)| name)
    }

    /// Waits until none of the `candidates` is a migration that an earlier release has left running.
    fn wait_for_end<'a>(
        &mut self,
        mut candidates: impl Iterator<Item = &'a ServiceState>,
        services: &Services<'_>,
        now: Time,
    ) -> Flow {
        let start = self.stored.start.as_ref();
        let Some(migration) = candidates
            .find(|service| start.is_some_and(|start| start.migrations.is_running(service)))
        else {
            return Continue(());
        };

        let name = migration.spec.name.clone();
        if self.limits.is_work_overdue(now) {
            return Break(self.fail(Some(Cause::Migrating(name)), services));
        }
        Break(Action::Wait(Wait::Migration(name)))
    }

    /// Removes the pruned services that still exist.
    fn remove_services(&mut self, services: &Services<'_>, now: Time) -> Flow {
        let mut existing = Vec::new();
        for removal in &self.plan.pruned {
            let service = services
                .get(removal.name.as_str())
                .filter(|service| service.id == removal.id);
            existing.extend(service.map(|service| (removal.clone(), *service)));
        }
        if existing.is_empty() {
            return Continue(());
        }

        self.wait_for_end(existing.iter().map(|(_, service)| *service), services, now)?;
        let removals = existing.into_iter().map(|(removal, _)| removal);
        self.perform(
            Operation::Remove(removals.take(REMOVALS_MAX).collect()),
            None,
        )
    }

    /// Waits for the dependencies of the next step. Returns the failures of the optional ones.
    fn check_dependencies(&mut self, services: &Services<'_>, now: Time) -> Flow<Vec<Cause>> {
        let rest = &self.plan.steps[self.stored.steps..];
        let step = &rest[0];
        let is_rest_unchanged = rest.iter().all(|step| !step.change.has_new_spec());

        let mut ignored = Vec::new();
        let mut wait = None;
        for (number, dependency) in step.dependencies.iter().enumerate() {
            let (name, need) = (&dependency.service, dependency.need);
            let (Some(written), Some(other)) =
                (self.stored.written.get(name), services.get(name.as_str()))
            else {
                continue;
            };
            if need == Need::NewVersion && is_rest_unchanged {
                continue;
            }

            let awaited = self.conditions.entry(number).or_default();
            let service = step.spec.name.clone();
            let mut condition =
                awaited.check(need, other, written.monitor.intent(), &mut self.limits, now);
            if let (Need::Ready, Some(since)) = (need, awaited.met_since) {
                match self
                    .routes
                    .confirm_required(&self.plan, services, since, now)
                {
                    Confirmation::Passed | Confirmation::StillBroken(_) => {}
                    Confirmation::Pending(_) => condition = Condition::Pending,
                    Confirmation::Failed(cause) => return Break(self.fail(Some(cause), services)),
                }
            }

            match condition {
                Condition::Met => {}
                Condition::Pending => {
                    wait.get_or_insert(Wait::Dependency {
                        service,
                        dependency: name.clone(),
                        need,
                    });
                }
                Condition::Failed(failure) => {
                    let is_new = step.change == Change::Create;
                    let cause = Cause::Dependency {
                        service,
                        is_new,
                        dependency: name.clone(),
                        need,
                        failure,
                    };
                    if dependency.is_required {
                        return Break(self.fail(Some(cause), services));
                    }
                    ignored.push(cause);
                }
            }
        }
        wait.map_or(Continue(ignored), |wait| Break(Action::Wait(wait)))
    }
}

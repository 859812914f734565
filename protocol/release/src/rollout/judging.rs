//! Judges the written services and the routes. That goes on whatever the current phase waits for.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_protocol::Time;

use super::Rollout;
use crate::action::{Action, Observed, Outcome};
use crate::failure::Cause;
use crate::monitor::{Monitor, has_crashed};
use crate::plan::{OnFailure, Purpose, Step};
use crate::routes::Check;
use crate::slots::Services;
use crate::written::Written;
use crate::{undo, write};

impl Rollout {
    /// Returns the end of the rollout, if this observation ends it.
    pub(super) fn judge(
        &mut self,
        observed: Observed<'_>,
        services: &Services<'_>,
        now: Time,
    ) -> Option<Action> {
        for (name, check) in observed.checks {
            let began = check.began - self.clock.stopped;
            self.routes.record(
                name,
                Check {
                    began,
                    ..check.clone()
                },
            );
        }
        for (name, written) in &mut self.stored.written {
            written.index = written
                .index
                .or(services.get(name.as_str()).map(|service| service.index));
        }

        self.note_overtaken(observed.pruned, services);
        if let Some(outcome) = self.overtaken().filter(|_| !self.has_to_judge(services)) {
            return Some(Action::Finish(outcome));
        }

        self.note_disturbed(services);
        if self.judge_services(services, now) {
            return Some(self.fail(None, services));
        }

        let scrutiny = self.scrutiny(services);
        let cause = self.routes.judge(&self.plan, services, scrutiny, now)?;
        Some(self.fail(Some(cause), services))
    }

    /// Returns the outcome of a rollout that somebody else has overtaken.
    pub(super) fn overtaken(&self) -> Option<Outcome> {
        let name = self.stored.overtaken.first()?;
        Some(Outcome::Overtaken(name.clone()))
    }

    /// Returns true if a step changes nothing about a service that worked, so that it is not waited for.
    pub(super) fn is_left_alone(&self, step: &Step) -> bool {
        let name = &step.spec.name;
        !self.plan.is_changed(step)
            && self.was_steady(name)
            && !self.stored.disturbed.contains(name)
    }

    pub(super) fn is_judged(&self, step: &Step) -> bool {
        !step.is_migration
            && !self.is_left_alone(step)
            && !self.stored.overtaken.contains(&step.spec.name)
    }

    pub(super) fn was_steady(&self, name: &str) -> bool {
        self.stored
            .start
            .as_ref()
            .is_some_and(|start| start.steady.contains(name))
    }

    /// Notes the services that somebody else has changed or removed. No undo touches those.
    fn note_overtaken(&mut self, pruned: &BTreeSet<String>, services: &Services<'_>) {
        for step in &self.plan.steps {
            let name = &step.spec.name;
            let service = services.get(name.as_str()).copied();
            if write::is_overtaken(step, self.stored.written.contains_key(name), service)
                && self.stored.overtaken.insert(name.clone())
            {
                tracing::info!(service = name, "the release was overtaken");
            }
        }

        for position in 0..self.plan.members.len() {
            let member = &self.plan.members[position];
            let is_missing =
                member.previous.is_some() && !services.contains_key(member.name.as_str());
            let is_overtaken = self.stored.overtaken.contains(&member.name)
                || is_missing && !pruned.contains(&member.name);
            if is_overtaken && member.on_failure != OnFailure::Overtaken {
                Arc::make_mut(&mut self.plan).members[position].on_failure = OnFailure::Overtaken;
            }
        }
    }

    /// Begins to judge the unchanged services that have crashed since a deployment changed another one. The change may have
    /// broken them, as a new password of their database does.
    fn note_disturbed(&mut self, services: &Services<'_>) {
        let passed = &self.plan.steps[..self.stored.steps];
        let has_changed = passed.iter().any(|step| self.plan.is_changed(step));
        if self.plan.purpose != Purpose::Deployment || self.plan.skips_checks || !has_changed {
            return;
        }

        for step in passed {
            let name = &step.spec.name;
            let keeps_running = !step.is_migration && !step.spec.mode.is_job();
            let service = services.get(name.as_str());
            if keeps_running
                && self.is_left_alone(step)
                && service.is_some_and(|service| has_crashed(service))
            {
                tracing::info!(service = name, "an unchanged service has crashed");
                self.stored.disturbed.insert(name.clone());
                self.stored
                    .written
                    .insert(name.clone(), Written::new(Monitor::of_disturbed()));
            }
        }
    }

    /// Returns true if a service has got a new version that would return if it were bad.
    fn has_to_judge(&self, services: &Services<'_>) -> bool {
        let mut written = self.stored.written.keys();
        self.plan.purpose != Purpose::Undo
            && written.any(|name| undo::would_return(&self.plan, name, services))
    }

    /// Updates the verdict on each written service. Returns true if one has failed whose failure undoes the release. A
    /// service that was broken before does not make the release a bad one.
    fn judge_services(&mut self, services: &Services<'_>, now: Time) -> bool {
        let mut is_final = false;
        for step in &self.plan.steps {
            let name = &step.spec.name;
            let is_checked = !self.plan.skips_checks && step.spec.checks_readiness();
            let before = step
                .before
                .as_ref()
                .filter(|_| is_checked)
                .map(|(_, spec)| spec);
            if self.is_judged(step)
                && let Some(service) = services.get(name.as_str())
                && let Some(written) = self.stored.written.get_mut(name)
                && let Some(failure) = written.judge(before, service, &mut self.limits, now)
            {
                tracing::info!(service = name, %failure, "a service has failed");
                self.stored.causes.push(Cause::Service {
                    name: name.clone(),
                    failure,
                });
                is_final |= self.plan.has_member(name) || self.stored.disturbed.contains(name);
            }
        }
        is_final && undo::is_possible(&self.plan, services)
    }
}

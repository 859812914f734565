//! Decides what the checks of routes show while the services of a stack go from one version to the next.

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Blocker, ServiceState};
use shoal_protocol::http::labels;
use shoal_protocol::spec::{STOP_GRACE_NANOS_DEFAULT, ServiceSpec};

use super::Rollout;
use crate::intent::Intent;
use crate::plan::{Purpose, Step};
use crate::routes::Scrutiny;
use crate::slots::{Services, Slots, is_done, is_running};
use crate::status::serves;

impl Rollout {
    /// Returns what a failed check shows now.
    pub(super) fn scrutiny(&self, services: &Services<'_>) -> Scrutiny {
        let mut replaced = Vec::new();
        let mut has_unwritten = false;
        for step in self.changing_steps() {
            let name = step.spec.name.as_str();
            let service = services.get(name).copied();
            if service.is_some_and(|service| !may_be_needed(service)) {
                continue;
            }

            match (self.stored.written.get(name), service) {
                (None, _) => has_unwritten = true,
                (Some(written), Some(_)) if step.is_migration || written.has_failed() => {}
                (Some(_), Some(service)) if serves(service) || has_only_gated_canaries(service) => {
                    replaced.push(service);
                }
                (Some(_), Some(_) | None) => return Scrutiny::Suspended,
            }
        }

        // A service with data may have a new password, which the services that wait still lack.
        let has_new_data = replaced.iter().any(|service| service.has_data);
        let may_blame_new_version =
            self.plan.purpose == Purpose::Deployment && !replaced.is_empty() && !has_new_data;
        if has_unwritten && !may_blame_new_version
            || self.has_yet_to_undo(services)
            || self.has_lost_service(services)
        {
            return Scrutiny::Suspended;
        }

        if !replaced.is_empty()
            && replaced
                .iter()
                .all(|service| has_health_check(&service.spec))
        {
            Scrutiny::Strict
        } else {
            Scrutiny::Lenient
        }
    }

    /// Returns the name of a backend whose old version still runs. A proxy in front may keep its connections to that
    /// version, so a check says nothing about the new one.
    pub(super) fn draining_backend(&self, services: &Services<'_>) -> Option<&str> {
        if self.plan.skips_checks || !services.values().any(|service| has_routes(&service.spec)) {
            return None;
        }

        let mut names = self.changing_steps().map(|step| step.spec.name.as_str());
        names.find(|name| {
            services.get(name).is_some_and(|service| {
                may_be_needed(service)
                    && !has_routes(&service.spec)
                    && serves(service)
                    && has_old_task(service)
            })
        })
    }

    /// Returns the steps that give a service another version. A rollout that was overtaken leaves the remaining services as
    /// they are.
    fn changing_steps(&self) -> impl Iterator<Item = &Step> {
        let overtaken = &self.stored.overtaken;
        self.plan.steps.iter().filter(|step| {
            let name = &step.spec.name;
            let is_dropped = !overtaken.is_empty() && !self.stored.written.contains_key(name);
            self.plan.is_changed(step) && !overtaken.contains(name) && !is_dropped
        })
    }

    /// Returns true while an undo has services to write or to remove. A route that fails must not end it halfway.
    fn has_yet_to_undo(&self, services: &Services<'_>) -> bool {
        let mut pruned = self.plan.pruned.iter();
        self.plan.purpose == Purpose::Undo
            && (self.stored.steps < self.plan.steps.len()
                || pruned.any(|removal| services.contains_key(removal.name.as_str())))
    }

    /// Returns true if a service that worked, and that a site may need, has no task now, as after the loss of its node.
    fn has_lost_service(&self, services: &Services<'_>) -> bool {
        services.iter().any(|(name, service)| {
            let slots = Slots::of(service, Intent::WhilePaused);
            let is_down =
                slots.total > 0 && slots.count(|task| is_running(task) || is_done(task)) == 0;
            is_down && self.was_steady(name) && may_be_needed(service)
        })
    }
}

/// Returns true if a site may fail while this service is being replaced. It is not so for a worker. A service that
/// listens counts as one if it is stateless, no site declares that it needs it, and it gets extra time to finish its jobs.
fn may_be_needed(service: &ServiceState) -> bool {
    let spec = &service.spec;
    let finishes_jobs =
        spec.task_template.container_spec.stop_grace_period > Some(STOP_GRACE_NANOS_DEFAULT);
    let is_declared = spec.is_guarded() || has_routes(spec);

    let is_worker = service.is_worker || finishes_jobs && !is_declared && !service.has_data;
    !is_worker && !spec.mode.is_job()
}

/// Returns true if the new tasks of a site run, but none has passed its guard. While the old ones fail, checks go to the new
/// ones, so a failure then shows that neither version works.
fn has_only_gated_canaries(service: &ServiceState) -> bool {
    let slots = Slots::of(service, Intent::Update);
    has_routes(&service.spec)
        && slots.count(is_running) > 0
        && slots.count(|task| task.is_serving) == 0
}

fn has_old_task(service: &ServiceState) -> bool {
    service.tasks.iter().any(|task| {
        !task.is_up_to_date
            && task.state == TaskState::Running
            && task.blocker != Some(Blocker::StaleReport)
    })
}

fn has_routes(spec: &ServiceSpec) -> bool {
    labels::of_routes(&spec.labels).next().is_some()
}

/// Only the nodes know the health check of an image, so that one does not count.
fn has_health_check(spec: &ServiceSpec) -> bool {
    let check = spec.task_template.container_spec.healthcheck.as_ref();
    check.is_some_and(|check| check.test.first().is_some_and(|kind| kind != "NONE"))
}

//! Carries out a handover of data, ports or routes, so that its executor may die at any step.
//!
//! The former services are held and stopped, and their data is copied. One write then gives all services involved their
//! new specs. Those whose turn comes later stay held until then.

use shoal_protocol::stack::Copies;
use shoal_protocol::write::handover::HOLD_EXPIRY;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{ServiceState, TaskSummary};
use shoal_protocol::spec::STOP_GRACE_NANOS_DEFAULT;
use shoal_protocol::{TaskState, Time};

use crate::action::{Operation, Wait};
use crate::conflicts::stopped;
use crate::failure::Cause;
use crate::plan::{Change, Plan, Purpose, Step};
use crate::slots::Services;
use crate::write::{Context, Edit, Group, ServiceWrite};

/// Time that tasks get to stop beyond their grace period.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// How far the handovers of a release have come.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Handovers {
    /// True once the former services of the next step are held.
    is_held: bool,
    /// The time since which those are expected to stop.
    #[serde(skip)]
    stopping_since: Option<Time>,
    /// Number of copies that belong to earlier steps.
    copied: u64,
    /// The number of the client's last report about the next copy, and the time of its arrival.
    #[serde(skip)]
    last_report: Option<(u64, Time)>,
    /// The names of the services that a group has written before their turn.
    deferred: BTreeSet<String>,
}

/// What has to happen before a step can be written.
pub(crate) enum Preparation {
    Perform(Operation),
    Wait(Wait),
    Fail(Cause),
}

impl Handovers {
    /// Returns what is left to do before the write of the step at `position`.
    pub(crate) fn prepare(
        &mut self,
        plan: &Plan,
        position: usize,
        services: &Services<'_>,
        copies: &Copies,
        now: Time,
    ) -> Option<Preparation> {
        // Nothing stops for a copy that will not be made.
        if !copies.error.is_empty() && plan.purpose != Purpose::Undo {
            return Some(Preparation::Fail(Cause::Refused(copies.error.clone())));
        }

        let group = self.group(plan, position);
        let former = Vec::from_iter(former_services(&group, services));
        if !self.is_held && !former.is_empty() {
            let ids = former.iter().map(|service| service.id.clone());
            return Some(Preparation::Perform(Operation::Stop(ids.collect())));
        }

        // Once a service is removed, nothing shows whether its tasks still run.
        if let Some(service) = former.iter().find(|service| is_stopping(service)) {
            let limit = stop_limit(service, plan.timeout);
            let name = service.spec.name.clone();
            return Some(if now > *self.stopping_since.get_or_insert(now) + limit {
                Preparation::Fail(Cause::NotStopped(name))
            } else {
                Preparation::Wait(Wait::Stop(name))
            });
        }

        let mut planned = group.iter().flat_map(|step| &step.handover.copies);
        let next = planned.nth(copies.done.saturating_sub(self.copied) as usize)?;
        self.last_report
            .take_if(|(sequence, _)| *sequence != copies.sequence);
        let (_, heard) = *self.last_report.get_or_insert((copies.sequence, now));
        if now.since(heard) >= HOLD_EXPIRY {
            let message =
                "no data was migrated, as the client that copies it is gone; deploy again";
            return Some(Preparation::Fail(Cause::Refused(message.to_owned())));
        }
        Some(Preparation::Wait(Wait::Copy(copies.done, next.clone())))
    }

    /// Returns what takes effect together with the write of the step at `position`.
    pub(crate) fn context(&self, plan: &Plan, position: usize, services: &Services<'_>) -> Context {
        if self.deferred.contains(&plan.steps[position].spec.name) {
            return Context::Deferred;
        }
        let steps = self.group(plan, position);
        let Some((_, later)) = steps.split_first() else {
            return Context::Alone;
        };

        let mut group = Group::default();
        for service in former_services(&steps, services) {
            group.held.push(service.id.clone());

            let name = &service.spec.name;
            let mut replaced = steps.iter().flat_map(|step| &step.handover.replaces);
            if let Some(removal) = replaced.find(|removal| removal.name == *name) {
                group.removed.push((removal.clone(), service.index));
            } else if plan.step(name).is_none() {
                group.stopped.push(Edit {
                    change: Change::Update,
                    target: Some((service.id.clone(), service.index)),
                    spec: stopped(&service.full_spec()),
                });
            }
        }
        for step in later {
            let service = services.get(step.spec.name.as_str()).copied();
            let edit = ServiceWrite::new(position, step, service).edit;
            group.deferred.push(edit);
        }
        Context::Group(group)
    }

    /// Notes that an operation has succeeded.
    pub(crate) fn on_done(&mut self, plan: &Plan, operation: &Operation) {
        match operation {
            Operation::Stop(_) => self.is_held = true,

            Operation::Write(write) => {
                for step in self.group(plan, write.step) {
                    self.copied += step.handover.copies.len() as u64;
                }
                if let Context::Group(group) = &write.context {
                    let names = group.deferred.iter().map(|edit| edit.spec.name.clone());
                    self.deferred.extend(names);
                }
                self.is_held = false;
                self.stopping_since = None;
                self.last_report = None;
            }
            Operation::Remove(_) | Operation::RemoveObjects(_) => {}
        }
    }

    /// Returns the step at `position`, and the later steps that have to be written together with it. Empty if it has no
    /// handover to carry out.
    fn group<'a>(&self, plan: &'a Plan, position: usize) -> Vec<&'a Step> {
        let first = &plan.steps[position];
        if first.handover.is_empty() || self.deferred.contains(&first.spec.name) {
            return Vec::new();
        }

        let mut group = vec![first];
        for later in &plan.steps[position + 1..] {
            let name = &later.spec.name;
            let is_partner = group
                .iter()
                .any(|step| step.handover.partners().any(|partner| partner == name));
            if is_partner && !self.deferred.contains(name) {
                group.push(later);
            }
        }
        group
    }
}

/// Returns the services that have to stop for a group, unless they are gone.
fn former_services<'a>(
    group: &[&'a Step],
    services: &'a Services<'_>,
) -> impl Iterator<Item = &'a ServiceState> {
    let names = BTreeSet::from_iter(group.iter().flat_map(|step| step.handover.stopped()));
    names
        .into_iter()
        .filter_map(|name| services.get(name).copied())
}

/// Returns true if a task of a service has a process, or may still get one.
fn is_stopping(service: &ServiceState) -> bool {
    service.tasks.iter().any(|task: &TaskSummary| {
        let has_started = matches!(task.state, TaskState::Starting | TaskState::Running);
        has_started || task.is_wanted() && task.state < TaskState::Starting
    })
}

/// Returns how long the tasks of a service may take to stop, given the user's `timeout`.
fn stop_limit(service: &ServiceState, timeout: Option<Duration>) -> Duration {
    let grace = service.spec.task_template.container_spec.stop_grace_period;
    let grace = Duration::from_nanos(grace.unwrap_or(STOP_GRACE_NANOS_DEFAULT));
    (grace + STOP_MARGIN).min(timeout.unwrap_or(Duration::MAX))
}

//! A release: runs the rollout of its plan and then that of its undo, and keeps the report of both.

use shoal_protocol::stack::{Part, Snapshot, StoredStack};
use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::docker_api::{ServiceState, ServiceStates};
use shoal_protocol::http::{CheckRequest, CheckResult};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::write::stack::RecordFate;

use crate::action::{Action, Observed, Operation, Outcome, Wait};
use crate::failure::Cause;
use crate::part::{self, FormatError};
use crate::plan::{Change, Plan, Purpose, StoredPlan};
use crate::report::{Conclusion, Diagnosis, Event, Outline, Report, UndoOutline, Watched};
use crate::rollout::Rollout;
use crate::routes::Route;

use crate::undo::{Stay, Undo};
use crate::write::{Context, ServiceWrite};

/// A release from its first step to the end of its undo.
#[derive(Debug, Clone)]
pub struct Release {
    /// The rollout that runs now.
    rollout: Rollout,
    report: Report,
}

/// What the executor does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    /// Perform an operation, and report the response.
    Perform(Operation),
    /// Observe again shortly.
    Wait(Wait),
    /// The plan is now that of an undo. End the holds of the one before, and observe again.
    Undo,
    /// End the holds, and clean up as the report's conclusion says.
    Finish,
}

impl Release {
    /// Returns a release that has not written anything yet.
    pub fn new(plan: Plan, now: Time) -> Self {
        let mut release = Self {
            report: Report {
                outline: Outline::of(&plan),
                ..Report::default()
            },
            rollout: Rollout::new(plan, now),
        };
        release.update_report();
        release
    }

    /// Continues the running release of a stack. Returns it with its stored plan.
    pub(crate) fn read(stack: &StoredStack, now: Time) -> Result<(StoredPlan, Self), FormatError> {
        let stored: StoredPlan =
            part::decode(stack.parts.get(&Part::Plan).map_or(&[], Vec::as_slice))?;
        let snapshot = &stack.record.snapshot;
        let checkpoint = serde_json::from_str(&snapshot.checkpoint)?;
        let spent = Duration::from_millis(snapshot.elapsed_ms);

        let release = Self {
            rollout: Rollout::resume(stored.plan.clone(), checkpoint, spent, now),
            report: serde_json::from_str(&snapshot.report)?,
        };
        Ok((stored, release))
    }

    /// Returns the state to store.
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot {
            report: part::to_json(&self.report),
            checkpoint: part::to_json(self.rollout.checkpoint()),
            elapsed_ms: u64::try_from(self.rollout.elapsed().as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Returns the plan that runs now.
    pub fn plan(&self) -> &Plan {
        self.rollout.plan()
    }

    /// Returns what has happened so far.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Returns the request that checks each route of the stack, by the route's name.
    pub fn checks(&self, states: &ServiceStates) -> BTreeMap<String, CheckRequest> {
        let routes = states
            .services
            .iter()
            .flat_map(|service| Route::of(&service.spec));
        routes
            .map(|route| (route.name(), self.plan().routes.request(&route)))
            .collect()
    }

    pub(crate) fn rollout(&self) -> &Rollout {
        &self.rollout
    }

    /// Notes that the outstanding operation has succeeded.
    pub(crate) fn complete_request(&mut self) {
        self.rollout.complete_request();
        self.update_report();
    }

    /// Advances the release by one observation, and returns what to do next.
    pub fn step(&mut self, observed: Observed<'_>, now: Time) -> Next {
        if self.report.conclusion.is_some() {
            return Next::Finish;
        }

        let services = &observed.states.services;
        let next = match self.rollout.step(observed, now) {
            Action::Perform(operation) => {
                self.announce(&operation, services);
                Next::Perform(operation)
            }
            Action::Wait(wait) => {
                if matches!(
                    wait,
                    Wait::Dependency { .. } | Wait::Migration(_) | Wait::Copy(..) | Wait::Watch(_)
                ) {
                    self.record(Event::Waiting(wait.clone()));
                }
                Next::Wait(wait)
            }
            Action::Undo(causes, undo) => {
                self.diagnose(causes, Some(&undo), observed);
                self.begin_undo(&undo, services, now);
                Next::Undo
            }
            Action::Finish(outcome) => {
                if let Outcome::Failed(causes) = &outcome {
                    self.diagnose(causes.clone(), None, observed);
                }
                self.report.conclusion = Some(self.conclude(outcome, services, observed));
                Next::Finish
            }
        };
        self.update_report();
        next
    }

    /// Adds an event, unless the current plan has it already, as after a repeated operation.
    fn record(&mut self, event: Event) {
        let newest_first = self.report.events.iter().rev();
        let mut of_plan = newest_first.take_while(|event| !matches!(event, Event::Undoing { .. }));
        if !of_plan.any(|known| *known == event) {
            self.report.events.push(event);
        }
    }

    fn announce(&mut self, operation: &Operation, services: &[ServiceState]) {
        let mut events = Vec::new();
        match operation {
            Operation::Write(write) => events = events_of(write),
            Operation::Stop(ids) => {
                let steps = &self.plan().steps;
                for service in services.iter().filter(|service| ids.contains(&service.id)) {
                    // One that is replaced is reported as removed.
                    let name = &service.spec.name;
                    if steps.iter().any(|step| step.handover.stops.contains(name)) {
                        events.push(Event::Stopping(name.clone()));
                    }
                }
            }
            Operation::RemoveObjects(_) => {}
            Operation::Remove(removals) => {
                events.extend(
                    removals
                        .iter()
                        .map(|removal| Event::Removing(removal.name.clone())),
                );
            }
        }

        for event in events {
            self.record(event);
        }
    }

    /// Reports the failure of the release itself. That of an undo is part of the conclusion.
    fn diagnose(&mut self, causes: Vec<Cause>, undo: Option<&Undo>, observed: Observed<'_>) {
        if self.plan().purpose == Purpose::Undo {
            return;
        }

        let diagnosis = Diagnosis {
            causes,
            indices: self.rollout.indices(),
            routes: results(observed),
            undo: undo.map(|undo| UndoOutline {
                returning: undo
                    .returning
                    .iter()
                    .map(|(name, _)| name.clone())
                    .collect(),
                staying: undo.staying.clone(),
                replaced: undo.replaced.clone(),
            }),
        };
        self.report.events.push(Event::Failed(Box::new(diagnosis)));
    }

    fn begin_undo(&mut self, undo: &Undo, services: &[ServiceState], now: Time) {
        let plan = undo.plan(self.plan(), services);
        let changed = plan.steps.iter().filter(|step| step.change.has_new_spec());
        let mut names = Vec::from_iter(changed.map(|step| step.spec.name.clone()));
        names.extend(plan.pruned.iter().map(|removal| removal.name.clone()));

        self.report.events.push(Event::Undoing {
            services: names,
            is_fallback: self.plan().purpose == Purpose::Undo,
        });
        self.rollout = Rollout::new(plan, now);
    }

    /// Concludes the release, whose current plan has ended with this outcome.
    fn conclude(
        &self,
        outcome: Outcome,
        services: &[ServiceState],
        observed: Observed<'_>,
    ) -> Conclusion {
        let is_deployment = self.report.outline.purpose == Purpose::Deployment;
        let routes = results(observed);
        let Some(Diagnosis {
            causes,
            undo: Some(undo),
            ..
        }) = self.report.diagnosis()
        else {
            let record = match outcome {
                Outcome::Succeeded if is_deployment => RecordFate::Finish,
                Outcome::Succeeded => RecordFate::Remove,
                Outcome::Failed(_) | Outcome::Overtaken(_) => RecordFate::Keep,
            };
            return Conclusion {
                outcome,
                undo: None,
                remaining: Vec::new(),
                record,
                routes,
            };
        };

        // A migration may have broken the previous version too. Its services have returned all the same.
        let has_returned = outcome == Outcome::Succeeded || outcome.is_failure_of_routes();
        let changed = Vec::from_iter(undo.staying.iter().filter(|(name, stay)| {
            *stay != Stay::RanOnce && !self.has_only_new_password(name, services)
        }));
        let remaining = changed.iter().filter(|(_, stay)| *stay != Stay::Overtaken);

        Conclusion {
            // The specs for a rollback remain, so that a rollback finds only what has stayed, and not the good deployment
            // before.
            record: if has_returned && changed.is_empty() && is_deployment {
                RecordFate::Finish
            } else {
                RecordFate::Keep
            },
            outcome: Outcome::Failed(causes.clone()),
            undo: Some(outcome),
            remaining: remaining.map(|(name, _)| name.clone()).collect(),
            routes,
        }
    }

    fn has_only_new_password(&self, name: &str, services: &[ServiceState]) -> bool {
        let previous = self.plan().rebased.get(name).map(ServiceSpec::as_shown);
        previous.is_some_and(|previous| services.iter().any(|service| service.spec == previous))
    }

    fn update_report(&mut self) {
        let steps = &self.rollout.plan().steps;
        let written = self.rollout.steps_written();
        let changes = |count: usize| {
            steps[..count]
                .iter()
                .filter(|step| step.change.has_new_spec())
                .count() as u32
        };
        self.report.step = changes(written);
        self.report.steps = changes(steps.len());
        self.report.is_written = written == steps.len();
        self.report.has_failing_route = self.rollout.has_failing_route();

        let monitors = self.rollout.monitors().map(|(name, monitor)| Watched {
            name: name.to_owned(),
            intent: monitor.intent(),
            verdict: monitor.verdict().clone(),
        });
        self.report.services = monitors.collect();
    }
}

fn events_of(write: &ServiceWrite) -> Vec<Event> {
    let mut events = Vec::from_iter(write.ignored.iter().cloned().map(Event::Ignoring));
    if let Context::Group(group) = &write.context {
        let removed = group.removed.iter();
        events.extend(removed.map(|(removal, _)| Event::Removing(removal.name.clone())));
    }
    if write.edit.change != Change::Refresh {
        events.push(Event::Writing {
            name: write.edit.spec.name.clone(),
            id: write.edit.target.as_ref().map(|(id, _)| id.clone()),
        });
    }
    events
}

fn results(observed: Observed<'_>) -> BTreeMap<String, CheckResult> {
    let checks = observed.checks.iter();
    checks
        .filter_map(|(name, check)| Some((name.clone(), check.result.clone()?)))
        .collect()
}

//! Carries out one plan. Each step first judges what is written, and then does the work of the current [`Phase`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;

use crate::action::{Action, Observed, Operation, Outcome, Response, Wait};
use crate::deadline::Limits;
use crate::dependency::Awaited;
use crate::failure::Cause;
use crate::handover::Handovers;
use crate::migrations::Migrations;
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::routes::Routes;
use crate::slots::Services;

use crate::status::is_steady;
use crate::undo;
use crate::written::Written;

mod judging;
mod phases;
mod predecessor;
mod transition;

pub use predecessor::Predecessor;

/// The phases of a rollout, in their order. Until the last one, a failure can end it in any of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// A deployment or a removal waits for the migrations that an earlier release has started.
    #[default]
    Waiting,
    /// The steps are written in their order, each once its dependencies are met.
    Writing,
    /// All steps are written, and their services have to converge.
    Converging,
    /// All services have converged, and each route has to pass a check that began afterwards.
    Confirming,
    /// The new version is proven, and what it no longer needs is removed.
    Pruning,
}

/// A plan, and how far it has come.
#[derive(Debug, Clone)]
pub struct Rollout {
    plan: Arc<Plan>,
    stored: Checkpoint,
    clock: Clock,
    limits: Limits,
    /// The waits of the next step, by the position of the dependency.
    conditions: BTreeMap<usize, Awaited>,
    /// The operation whose response is outstanding, with the monitor of the service that it writes.
    request: Option<(Operation, Option<Monitor>)>,
    routes: Routes,
    /// The time since which all services have been converged.
    converged_since: Option<Time>,
    /// The time since which the checks of routes can only have reached the new version.
    confirming_since: Option<Time>,
    /// The last action, once the rollout is over.
    end: Option<Action>,
}

/// What a rollout has done and decided. With this and its plan, another executor continues it. That one starts all timers
/// again, so its own absence counts against nobody.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    phase: Phase,
    /// What the first observation has shown; `None` before that.
    start: Option<Start>,
    /// Number of steps that are written.
    steps: usize,
    /// The services of those steps, and the inherited ones.
    written: BTreeMap<String, Written>,
    handovers: Handovers,
    has_pulled: bool,
    /// Number of obsolete objects that are removed.
    removed_objects: usize,
    /// The services that somebody else has changed or removed. From then on, only an undo writes.
    overtaken: BTreeSet<String>,
    /// The services that were left alone until they crashed.
    #[serde(default)]
    disturbed: BTreeSet<String>,
    /// The failures so far, the first one first.
    causes: Vec<Cause>,
}

/// The state of a stack when a rollout began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Start {
    /// The services that were steady.
    steady: BTreeSet<String>,
    migrations: Migrations,
}

/// The rollout's own time, which stops while the cluster has no quorum.
#[derive(Debug, Clone, Copy)]
struct Clock {
    last: Time,
    stopped: Duration,
}

impl Rollout {
    /// Returns a rollout that has not written anything yet.
    pub fn new(plan: Plan, now: Time) -> Self {
        let stored = Checkpoint {
            written: plan.inherited.clone(),
            ..Checkpoint::default()
        };
        Self::resume(plan, stored, Duration::ZERO, now)
    }

    /// Continues a rollout that has `spent` some of its timeout.
    pub(crate) fn resume(plan: Plan, stored: Checkpoint, spent: Duration, now: Time) -> Self {
        let changed = plan.steps.iter().filter(|step| plan.is_changed(step));
        Self {
            limits: Limits::new(plan.timeout, changed.count(), spent, now),
            plan: Arc::new(plan),
            stored,
            clock: Clock {
                last: now,
                stopped: Duration::ZERO,
            },
            conditions: BTreeMap::new(),
            request: None,
            routes: Routes::default(),
            converged_since: None,
            confirming_since: None,
            end: None,
        }
    }

    /// Returns the plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns the current phase.
    pub fn phase(&self) -> Phase {
        self.stored.phase
    }

    /// Returns the number of steps that are written.
    pub fn steps_written(&self) -> usize {
        self.stored.steps
    }

    /// Returns the written services that have to converge, each with its monitor.
    pub fn monitors(&self) -> impl Iterator<Item = (&str, &Monitor)> {
        let judged = self.plan.steps.iter().filter(|step| self.is_judged(step));
        judged.filter_map(|step| {
            Some((
                step.spec.name.as_str(),
                &self.stored.written.get(&step.spec.name)?.monitor,
            ))
        })
    }

    /// Advances the rollout by one observation, and returns what to do next. Once it has returned an undo or an outcome,
    /// it always returns that.
    pub fn step(&mut self, observed: Observed<'_>, now: Time) -> Action {
        if let Some(end) = &self.end {
            return end.clone();
        }

        let action = self.decide(observed, now);
        if matches!(action, Action::Undo(..) | Action::Finish(_)) {
            self.end = Some(action.clone());
        }
        action
    }

    /// Returns true if a route that worked before fails now, so that the old tasks have to stay in reserve.
    pub(crate) fn has_failing_route(&self) -> bool {
        self.routes.is_one_failing(&self.plan.routes)
    }

    pub(crate) fn checkpoint(&self) -> &Checkpoint {
        &self.stored
    }

    /// Returns the index that each written service and its new tasks have got.
    pub(crate) fn indices(&self) -> BTreeMap<String, Option<u64>> {
        let written = self.stored.written.iter();
        written
            .map(|(name, written)| (name.clone(), written.index))
            .collect()
    }

    /// Returns the time that has counted against the timeout until the last step.
    pub(crate) fn elapsed(&self) -> Duration {
        self.limits.elapsed(self.clock.now())
    }

    /// Notes that the outstanding operation has succeeded.
    pub(crate) fn complete_request(&mut self) {
        let Some((operation, monitor)) = self.request.take() else {
            return;
        };

        self.stored.handovers.on_done(&self.plan, &operation);
        if let Operation::RemoveObjects(objects) = &operation {
            self.stored.removed_objects += objects.len();
        }
        if let Some(monitor) = monitor {
            self.complete_step(monitor);
        }
    }

    /// Lists the rules in the order in which they apply.
    fn decide(&mut self, observed: Observed<'_>, now: Time) -> Action {
        let now = self.clock.advance(now, observed.states.has_quorum);
        let states = observed.states.services.iter();
        let services =
            Services::from_iter(states.map(|service| (service.spec.name.as_str(), service)));
        self.stored
            .start
            .get_or_insert_with(|| Start::of(&self.plan, &services));

        match observed.response {
            Some(Response::Done) => self.complete_request(),
            Some(Response::Refused(message)) => {
                return self.fail(Some(Cause::Refused(message.clone())), &services);
            }
            Some(Response::Retry) | None => self.request = None,
        }
        // What a node without a quorum shows may be out of date, and the fault may be its own.
        if !observed.states.has_quorum {
            return Action::Wait(Wait::Cluster);
        }

        if self.stored.phase != Phase::Pruning
            && let Some(end) = self.judge(observed, &services, now)
        {
            return end;
        }

        loop {
            let flow = match self.stored.phase {
                Phase::Waiting => self.wait_for_migrations(&services, now),
                Phase::Writing => self.write(observed.copies, &services, now),
                Phase::Converging => self.converge(&services, now),
                Phase::Confirming => self.confirm(observed.pulled, &services, now),
                Phase::Pruning => self.prune(&services, now),
            };
            match flow {
                ControlFlow::Continue(phase) => self.stored.phase = phase,
                ControlFlow::Break(action) => return action,
            }
        }
    }

    /// Counts the next step as written. An inherited service keeps the verdict so far.
    fn complete_step(&mut self, monitor: Monitor) {
        let name = self.plan.steps[self.stored.steps].spec.name.clone();
        self.stored
            .written
            .entry(name)
            .or_insert(Written::new(monitor));
        self.stored.steps += 1;
        self.conditions.clear();
    }

    /// Ends the rollout for its causes so far, and a further one. It is undone if any service can return.
    fn fail(&mut self, cause: Option<Cause>, services: &Services<'_>) -> Action {
        // The failure of a dependency may be known already as that of a service.
        if let Some((name, _)) = cause.as_ref().and_then(Cause::culprit) {
            self.stored
                .causes
                .retain(|known| known.culprit().is_none_or(|(other, _)| other != name));
        }
        self.stored.causes.extend(cause);
        let causes = self.stored.causes.clone();

        if !undo::is_possible(&self.plan, services) {
            tracing::info!(?causes, "the release has failed, and nothing can return");
            return Action::Finish(Outcome::Failed(causes));
        }
        tracing::info!(?causes, "the release has failed, and is undone");
        let is_site_working = self.routes.are_working(&self.plan.routes, services);
        Action::Undo(
            causes,
            Box::new(undo::plan(&self.plan, services, is_site_working)),
        )
    }
}

impl Start {
    fn of(plan: &Plan, services: &Services<'_>) -> Self {
        let steady = services.iter().filter(|(_, service)| is_steady(service));
        Self {
            steady: steady.map(|(name, _)| (*name).to_owned()).collect(),
            migrations: Migrations::find(plan, services),
        }
    }
}

impl Clock {
    /// Returns the rollout's time for the executor's time `now`.
    fn advance(&mut self, now: Time, is_running: bool) -> Time {
        if !is_running {
            self.stopped += now.since(self.last);
        }
        self.last = now;
        self.now()
    }

    fn now(self) -> Time {
        self.last - self.stopped
    }
}

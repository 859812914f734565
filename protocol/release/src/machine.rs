//! The state of a release, and the one function that advances it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::Time;

use crate::action::{Action, Observed, Outcome, Wait};
use crate::deadline::Limits;
use crate::dependency::{Awaited, Condition};
use crate::failure::Cause;
use crate::monitor::{Monitor, Verdict};
use crate::plan::{Change, Intent, Need, Plan, Step};
use crate::request::{Request, Settled};
use crate::routes::{Check, Routes};
use crate::slots::{Services, Slots, is_done, is_running};
use crate::status::{is_steady, serves};
use crate::write::ServiceWrite;
use crate::written::Written;
use crate::{routes, undo, write};

/// Total time for which the cluster may be out of reach.
const OUTAGE_MAX: Duration = Duration::from_secs(5 * 60);

/// A release in progress: its plan, and what has happened so far.
#[derive(Debug, Clone)]
pub struct Release {
    plan: Plan,
    clock: Clock,
    limits: Limits,
    /// The services that were steady at the first observation; `None` before that.
    steady: Option<BTreeSet<String>>,
    /// The steps that are written, in their order.
    written: Vec<Written>,
    /// The waits of the next step, by the position of the dependency.
    conditions: BTreeMap<usize, Awaited>,
    /// The request whose response is outstanding, or that has to be repeated.
    request: Option<Request>,
    routes: Routes,
    has_pulled: bool,
    /// The time since which all services have been converged.
    settled: Option<Time>,
    /// The failures so far, the first one first.
    causes: Vec<Cause>,
    /// The last action, once the release is over.
    end: Option<Action>,
}

/// The release's own time, which stops while the cluster is out of reach.
#[derive(Debug, Clone, Copy)]
struct Clock {
    last: Time,
    stopped: Duration,
}

impl Release {
    /// Returns a release that has not written anything yet.
    pub fn new(plan: Plan, now: Time) -> Self {
        let changed = plan.steps.iter().filter(|step| step.change.has_new_spec());
        Self {
            limits: Limits::new(plan.timeout, changed.count(), now),
            plan,
            clock: Clock {
                last: now,
                stopped: Duration::ZERO,
            },
            steady: None,
            written: Vec::new(),
            conditions: BTreeMap::new(),
            request: None,
            routes: Routes::default(),
            has_pulled: false,
            settled: None,
            causes: Vec::new(),
            end: None,
        }
    }

    /// Returns the number of steps that are written.
    pub fn steps_written(&self) -> usize {
        self.written.len()
    }

    /// Returns the written services that have to converge, each with its monitor.
    pub fn monitors(&self) -> impl Iterator<Item = (&str, &Monitor)> {
        let steps = self.plan.steps.iter().zip(&self.written);
        let awaited = steps.filter(|(step, _)| !step.is_migration && !self.is_left_alone(step));
        awaited.map(|(step, written)| (step.spec.name.as_str(), &written.monitor))
    }

    /// Advances the release by one observation, and returns what to do next. Once it has returned an undo or a result,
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

    /// Lists the rules in the order in which they apply.
    fn decide(&mut self, observed: Observed<'_>, now: Time) -> Action {
        // What a node without a quorum shows may be out of date, and the fault may be its own.
        let states = observed.states.filter(|states| states.has_quorum);
        let now = self.clock.advance(now, states.is_some());
        if let (Some(request), Some(response)) = (&mut self.request, observed.response) {
            request.on_response(response);
        }
        let Some(states) = states else {
            return self.without_cluster();
        };

        let services = Services::from_iter(
            states
                .services
                .iter()
                .map(|service| (service.spec.name.as_str(), service)),
        );

        // A write that may still happen would outlast an undo, so it is settled before any verdict.
        if let Some(action) = self.settle_request(&services, now) {
            return action;
        }
        self.record(observed.checks, &services);
        if let Some(name) = self.overtaken_service(&services) {
            tracing::info!(service = name, "the release was overtaken");
            return Action::Finish(Outcome::Overtaken(name.to_owned()));
        }

        if self.judge_services(&services, now) {
            return self.fail(None, &services);
        }
        let is_in_transition = self.is_in_transition(&services);
        if let Some(cause) = self
            .routes
            .judge(&self.plan.routes, &services, is_in_transition, now)
        {
            return self.fail(Some(cause), &services);
        }

        if let Some(action) = self.next_step(&services, now) {
            return action;
        }
        self.conclude(&services, now)
    }

    fn without_cluster(&self) -> Action {
        if self.clock.stopped < OUTAGE_MAX {
            return Action::Wait(Wait::Cluster);
        }
        tracing::warn!("giving up, as the cluster has been out of reach for too long");
        Action::Finish(Outcome::Unknown)
    }

    fn record(&mut self, checks: &BTreeMap<String, Check>, services: &Services<'_>) {
        self.steady.get_or_insert_with(|| {
            let steady = services.iter().filter(|(_, service)| is_steady(service));
            steady.map(|(name, _)| (*name).to_owned()).collect()
        });

        for (name, check) in checks {
            let began = check.began - self.clock.stopped;
            self.routes.record(name, Check { began, ..*check });
        }

        for (step, written) in self.plan.steps.iter().zip(&mut self.written) {
            written.note_index(services.get(step.spec.name.as_str()).copied());
        }
    }

    /// Returns true if a step changes nothing about a service that worked, so that it is not waited for.
    fn is_left_alone(&self, step: &Step) -> bool {
        !step.change.has_new_spec() && self.was_steady(&step.spec.name)
    }

    fn was_steady(&self, name: &str) -> bool {
        self.steady
            .as_ref()
            .is_some_and(|steady| steady.contains(name))
    }

    /// Takes the result of the last write or pull. Returns an action unless that has succeeded.
    fn settle_request(&mut self, services: &Services<'_>, now: Time) -> Option<Action> {
        let mut request = self.request.take()?;
        match request.settle(&self.plan, services, now) {
            Settled::Written(written) => {
                self.written.push(*written);
                None
            }
            Settled::Pulled => {
                self.has_pulled = true;
                None
            }
            Settled::Repeat(action) => {
                self.request = Some(request);
                // Much time may have passed since the first attempt.
                if matches!(action, Action::Write(_))
                    && let Err(other) = self.check_dependencies(services, now)
                {
                    return Some(*other);
                }
                Some(action)
            }
            Settled::Refused(message) => Some(self.fail(Some(Cause::Refused(message)), services)),
            Settled::Abandoned(outcome) => Some(Action::Finish(outcome)),
        }
    }

    /// Returns a service of the plan to which somebody else has given another version.
    fn overtaken_service(&self, services: &Services<'_>) -> Option<&str> {
        for (position, step) in self.plan.steps.iter().enumerate() {
            let written = self.written.get(position);
            let service = services.get(step.spec.name.as_str()).copied();
            if written.is_none_or(Written::is_seen)
                && write::is_overtaken(step, written.is_some(), service)
            {
                return Some(&step.spec.name);
            }
        }
        None
    }

    /// Updates the verdict on each written service. Returns true if one has failed whose failure undoes the release. A
    /// service that was broken before does not make the release a bad one.
    fn judge_services(&mut self, services: &Services<'_>, now: Time) -> bool {
        if self.plan.is_detached {
            return false;
        }

        let mut is_final = false;
        for position in 0..self.written.len() {
            let step = &self.plan.steps[position];
            if step.is_migration || self.is_left_alone(step) {
                continue;
            }

            let name = &step.spec.name;
            let service = services.get(name.as_str()).copied();
            let Some(failure) = self.written[position].judge(service, &mut self.limits, now) else {
                continue;
            };
            tracing::info!(service = name, %failure, "a service has failed");
            self.causes.push(Cause::Service {
                name: name.clone(),
                failure,
            });
            is_final |= self.plan.has_member(name);
        }
        is_final && undo::is_possible(&self.plan, services)
    }

    /// Returns true while a service that a site may need does not run the version that it is meant to.
    fn is_in_transition(&self, services: &Services<'_>) -> bool {
        for (position, step) in self.plan.steps.iter().enumerate() {
            if !step.change.has_new_spec() {
                continue;
            }

            let service = services.get(step.spec.name.as_str());
            let is_replaced = match (self.written.get(position), service) {
                (Some(written), _) if matches!(written.monitor.verdict(), Verdict::Failed(_)) => {
                    true
                }
                (Some(written), Some(service)) if written.is_seen() => {
                    step.is_migration || serves(service) || routes::has_only_held_canaries(service)
                }
                _ => false,
            };
            if !is_replaced && service.is_none_or(|service| routes::may_be_needed(service)) {
                return true;
            }
        }

        // A service that the release leaves alone may have lost its node.
        services.iter().any(|(name, service)| {
            let slots = Slots::of(service, Intent::WhilePaused);
            let is_down =
                slots.total > 0 && slots.count(|task| is_running(task) || is_done(task)) == 0;
            is_down && self.was_steady(name) && routes::may_be_needed(service)
        })
    }

    /// Returns the write of the next step that has one, or what that waits for; `None` once all are written.
    fn next_step(&mut self, services: &Services<'_>, now: Time) -> Option<Action> {
        while self.written.len() < self.plan.steps.len() {
            let ignored = match self.check_dependencies(services, now) {
                Ok(ignored) => ignored,
                Err(action) => return Some(*action),
            };

            let position = self.written.len();
            let step = &self.plan.steps[position];
            let service = services.get(step.spec.name.as_str()).copied();
            let mut write = ServiceWrite::new(position, step, service);
            write.ignored = ignored;
            let monitor = if self.is_left_alone(step) {
                Monitor::of_steady()
            } else {
                Monitor::of_step(
                    step,
                    write.intent(service),
                    service,
                    self.plan.has_member(&step.spec.name),
                )
            };

            self.conditions.clear();
            if write.change == Change::Keep {
                self.written.push(Written::new(&write, monitor, now));
                continue;
            }

            tracing::info!(service = step.spec.name, change = ?write.change, "writing a service");
            self.request = Some(Request::write(write.clone(), monitor, now));
            return Some(Action::Write(write));
        }
        None
    }

    /// Returns the failures of the next step's optional dependencies if it may be written, or else the action to take.
    fn check_dependencies(
        &mut self,
        services: &Services<'_>,
        now: Time,
    ) -> Result<Vec<Cause>, Box<Action>> {
        let position = self.written.len();
        let (earlier, rest) = self.plan.steps.split_at(position);
        let step = &rest[0];
        let is_rest_unchanged = rest.iter().all(|step| !step.change.has_new_spec());

        let mut ignored = Vec::new();
        let mut wait = None;
        for (number, dependency) in step.dependencies.iter().enumerate() {
            let (name, need) = (&dependency.service, dependency.need);
            let Some(other) = earlier.iter().position(|other| other.spec.name == *name) else {
                continue;
            };
            if need == Need::NewVersion && is_rest_unchanged {
                continue;
            }

            let written = &self.written[other];
            let condition = match written.observed(services.get(name.as_str()).copied(), now) {
                Ok(Some(service)) => {
                    let awaited = self.conditions.entry(number).or_default();
                    awaited.check(
                        need,
                        service,
                        written.monitor.intent(),
                        &mut self.limits,
                        now,
                    )
                }
                Ok(None) => Condition::Pending,
                Err(failure) => Condition::Failed(failure),
            };

            let (service, dependency_name) = (step.spec.name.clone(), name.clone());
            match condition {
                Condition::Met => {}
                Condition::Pending => {
                    wait.get_or_insert(Wait::Dependency {
                        service,
                        dependency: dependency_name,
                        need,
                    });
                }
                Condition::Failed(failure) => {
                    let is_new = step.change == Change::Create;
                    let cause = Cause::Dependency {
                        service,
                        is_new,
                        dependency: dependency_name,
                        need,
                        failure,
                    };
                    if dependency.is_required {
                        return Err(Box::new(self.fail(Some(cause), services)));
                    }
                    ignored.push(cause);
                }
            }
        }
        wait.map_or(Ok(ignored), |wait| Err(Box::new(Action::Wait(wait))))
    }

    /// Waits until the written services have converged and the routes work.
    fn conclude(&mut self, services: &Services<'_>, now: Time) -> Action {
        if self.plan.is_detached {
            return Action::Finish(Outcome::Detached);
        }

        let is_open = |monitor: &Monitor| {
            !matches!(monitor.verdict(), Verdict::Converged | Verdict::Failed(_))
        };
        let open = self.monitors().find(|(_, monitor)| is_open(monitor));
        if let Some(name) = open.map(|(name, _)| name.to_owned()) {
            self.settled = None;
            return Action::Wait(Wait::Service(name));
        }
        if !self.causes.is_empty() {
            return Action::Finish(Outcome::Failed(self.causes.clone()));
        }

        if self.plan.pulls_images && !self.has_pulled {
            self.request = Some(Request::pull(now));
            return Action::PullImages;
        }

        let settled = *self.settled.get_or_insert(now);
        match self
            .routes
            .pending(&self.plan.routes, services, settled, now)
        {
            Ok(Some(name)) => Action::Wait(Wait::Route(name)),
            Ok(None) => {
                tracing::info!("the release has succeeded");
                Action::Finish(Outcome::Succeeded)
            }
            Err(cause) => self.fail(Some(cause), services),
        }
    }

    /// Ends the release for its causes so far, and a further one. It is undone if any service can return.
    fn fail(&mut self, cause: Option<Cause>, services: &Services<'_>) -> Action {
        // The failure of a dependency may be known already as that of a service.
        if let Some((name, _)) = cause.as_ref().and_then(Cause::culprit) {
            self.causes
                .retain(|known| known.culprit().is_none_or(|(other, _)| other != name));
        }
        self.causes.extend(cause);
        let causes = self.causes.clone();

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

impl Clock {
    /// Returns the release's time for the driver's time `now`.
    fn advance(&mut self, now: Time, is_running: bool) -> Time {
        if !is_running {
            self.stopped += now.since(self.last);
        }
        self.last = now;
        now - self.stopped
    }
}

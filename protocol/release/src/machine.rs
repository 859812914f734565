//! The state of a release, and the one function that advances it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;

use crate::action::{Action, Observed, Operation, Outcome, Wait};
use crate::deadline::Limits;
use crate::dependency::{Awaited, Condition};
use crate::failure::Cause;
use crate::handover::{Handovers, Preparation};
use crate::monitor::{Monitor, Verdict};
use crate::plan::{Change, Intent, Need, OnFailure, Plan, Purpose, Step};
use crate::request::{Request, Settled};
use crate::routes::{Check, Routes};
use crate::slots::{Services, Slots, is_done, is_running};
use crate::status::{is_steady, serves};
use crate::write::{Context, ServiceWrite};
use crate::written::Written;
use crate::{routes, undo, write};

/// Time before an undo removes a new service, in which those who watch fetch its last output.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// A release in progress: its plan, and what has happened so far.
#[derive(Debug, Clone)]
pub struct Release {
    plan: Arc<Plan>,
    stored: Checkpoint,
    clock: Clock,
    limits: Limits,
    /// The waits of the next step, by the position of the dependency.
    conditions: BTreeMap<usize, Awaited>,
    /// The request whose response is outstanding, or that has to be repeated.
    request: Option<Request>,
    routes: Routes,
    /// The time since which all services have been converged.
    settled: Option<Time>,
    /// The last action, once the release is over.
    end: Option<Action>,
}

/// What a release has done and decided. With this and its plan, another driver continues it. That one starts all timers
/// again, so its own absence counts against nobody.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The services that were steady at the first observation; `None` before that.
    steady: Option<BTreeSet<String>>,
    /// The steps that are written, in their order.
    pub(crate) written: Vec<Written>,
    handovers: Handovers,
    has_pulled: bool,
    has_pruned: bool,
    /// The services to which somebody else has given another version. From then on, only an undo writes.
    overtaken: BTreeSet<String>,
    /// The failures so far, the first one first.
    causes: Vec<Cause>,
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
        Self::resume(plan, Checkpoint::default(), Duration::ZERO, now)
    }

    /// Continues a release that has `spent` some of its timeout.
    pub(crate) fn resume(plan: Plan, stored: Checkpoint, spent: Duration, now: Time) -> Self {
        let changed = plan.steps.iter().filter(|step| step.change.has_new_spec());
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
            settled: None,
            end: None,
        }
    }

    /// Returns the plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    pub(crate) fn checkpoint(&self) -> &Checkpoint {
        &self.stored
    }

    /// Returns the time that has counted against the timeout until the last step.
    pub(crate) fn elapsed(&self) -> Duration {
        self.limits.elapsed(self.clock.now())
    }

    /// Notes that the outstanding operation has succeeded.
    pub(crate) fn complete_request(&mut self) {
        let Some(request) = self.request.take() else {
            return;
        };

        self.stored.handovers.on_done(&request.operation);
        match (request.operation, request.monitor) {
            (Operation::Write(write), Some(monitor)) => {
                let written = Written::new(&write, monitor, self.clock.now());
                self.stored.written.push(written);
            }
            (Operation::Pull(_), _) => self.stored.has_pulled = true,
            (Operation::Remove(_), _) => self.stored.has_pruned = true,
            (Operation::Write(_) | Operation::Stop(_) | Operation::Copy(..), _) => {}
        }
    }

    /// Returns the number of steps that are written.
    pub fn steps_written(&self) -> usize {
        self.stored.written.len()
    }

    /// Returns the written services that have to converge, each with its monitor.
    pub fn monitors(&self) -> impl Iterator<Item = (&str, &Monitor)> {
        let steps = self.plan.steps.iter().zip(&self.stored.written);
        let awaited = steps.filter(|(step, _)| self.is_judged(step));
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
        // A release prunes only after its verdict, which then stands.
        if self.stored.has_pruned && self.plan.purpose != Purpose::Undo && !self.plan.is_detached {
            return self.succeed();
        }
        self.record(observed.checks, &services);
        self.note_overtaken(&services);
        if let Some(outcome) = self.overtaken().filter(|_| !self.has_to_judge(&services)) {
            return Action::Finish(outcome);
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

        if self.stored.overtaken.is_empty()
            && let Some(action) = self.next_step(&services, now)
        {
            return action;
        }
        self.conclude(&services, now)
    }

    fn without_cluster(&self) -> Action {
        if self
            .plan
            .outage_max
            .is_none_or(|max| self.clock.stopped < max)
        {
            return Action::Wait(Wait::Cluster);
        }
        tracing::warn!("giving up, as the cluster has been out of reach for too long");
        Action::Finish(Outcome::Unknown)
    }

    fn record(&mut self, checks: &BTreeMap<String, Check>, services: &Services<'_>) {
        self.stored.steady.get_or_insert_with(|| {
            let steady = services.iter().filter(|(_, service)| is_steady(service));
            steady.map(|(name, _)| (*name).to_owned()).collect()
        });

        for (name, check) in checks {
            let began = check.began - self.clock.stopped;
            self.routes.record(
                name,
                Check {
                    began,
                    ..check.clone()
                },
            );
        }

        for (step, written) in self.plan.steps.iter().zip(&mut self.stored.written) {
            written.note_index(services.get(step.spec.name.as_str()).copied());
        }
    }

    /// Returns true if a step changes nothing about a service that worked, so that it is not waited for.
    fn is_left_alone(&self, step: &Step) -> bool {
        !step.change.has_new_spec() && self.was_steady(&step.spec.name)
    }

    fn is_judged(&self, step: &Step) -> bool {
        !step.is_migration
            && !self.is_left_alone(step)
            && !self.stored.overtaken.contains(&step.spec.name)
    }

    fn was_steady(&self, name: &str) -> bool {
        self.stored
            .steady
            .as_ref()
            .is_some_and(|steady| steady.contains(name))
    }

    /// Takes the result of the last operation. Returns an action unless that has succeeded.
    fn settle_request(&mut self, services: &Services<'_>, now: Time) -> Option<Action> {
        match self.request.as_mut()?.settle(&self.plan, services, now) {
            Settled::Done => {
                self.complete_request();
                None
            }
            Settled::Repeat => Some(self.repeat_request(services, now)),
            Settled::Refused(message) => Some(self.fail(Some(Cause::Refused(message)), services)),
            Settled::Overtaken => {
                self.request = None;
                None
            }
            Settled::Unknown => Some(Action::Finish(Outcome::Unknown)),
        }
    }

    fn repeat_request(&mut self, services: &Services<'_>, now: Time) -> Action {
        let mut request = self.request.take().expect("the caller has settled it");
        let mut obstacle = None;
        if let Operation::Write(write) = &mut request.operation {
            **write = self.write_of(write.step, services);
            // Much time may have passed since the first attempt.
            obstacle = self.check_dependencies(services, now).err();
        }

        let action = obstacle.map_or(Action::Perform(request.operation.clone()), |other| *other);
        self.request = Some(request);
        action
    }

    fn perform(&mut self, operation: Operation, monitor: Option<Monitor>, now: Time) -> Action {
        self.request = Some(Request::new(operation.clone(), monitor, now));
        Action::Perform(operation)
    }

    fn write_of(&self, position: usize, services: &Services<'_>) -> ServiceWrite {
        let step = &self.plan.steps[position];
        let service = services.get(step.spec.name.as_str()).copied();
        ServiceWrite {
            context: self
                .stored
                .handovers
                .context(&self.plan, position, services),
            ..ServiceWrite::new(position, step, service)
        }
    }

    /// Notes the services to which somebody else has given another version. No undo changes those.
    fn note_overtaken(&mut self, services: &Services<'_>) {
        for (position, step) in self.plan.steps.iter().enumerate() {
            let written = self.stored.written.get(position);
            let name = &step.spec.name;
            let service = services.get(name.as_str()).copied();
            if written.is_none_or(Written::is_seen)
                && write::is_overtaken(step, written.is_some(), service)
                && self.stored.overtaken.insert(name.clone())
            {
                tracing::info!(service = name, "the release was overtaken");
            }
        }

        for name in &self.stored.overtaken {
            let members = &mut Arc::make_mut(&mut self.plan).members;
            if let Some(member) = members.iter_mut().find(|member| member.name == *name) {
                member.on_failure = OnFailure::Overtaken;
            }
        }
    }

    fn overtaken(&self) -> Option<Outcome> {
        let name = self.stored.overtaken.first()?;
        Some(Outcome::Overtaken(name.clone()))
    }

    /// Returns true if a service has got a new version that would return if it were bad.
    fn has_to_judge(&self, services: &Services<'_>) -> bool {
        let mut written = self.plan.steps[..self.stored.written.len()].iter();
        self.plan.purpose != Purpose::Undo
            && !self.plan.is_detached
            && written.any(|step| undo::would_return(&self.plan, &step.spec.name, services))
    }

    /// Updates the verdict on each written service. Returns true if one has failed whose failure undoes the release. A
    /// service that was broken before does not make the release a bad one.
    fn judge_services(&mut self, services: &Services<'_>, now: Time) -> bool {
        if self.plan.is_detached {
            return false;
        }

        let mut is_final = false;
        for position in 0..self.stored.written.len() {
            let step = &self.plan.steps[position];
            if !self.is_judged(step) {
                continue;
            }

            let name = &step.spec.name;
            let service = services.get(name.as_str()).copied();
            let Some(failure) = self.stored.written[position].judge(service, &mut self.limits, now)
            else {
                continue;
            };
            tracing::info!(service = name, %failure, "a service has failed");
            self.stored.causes.push(Cause::Service {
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
            // A release that was overtaken leaves the remaining services as they are.
            let is_given_up = self.stored.overtaken.contains(&step.spec.name)
                || !self.stored.overtaken.is_empty() && position >= self.stored.written.len();
            if !step.change.has_new_spec() || is_given_up {
                continue;
            }

            let service = services.get(step.spec.name.as_str());
            let is_replaced = match (self.stored.written.get(position), service) {
                (Some(written), _) if matches!(written.monitor.verdict(), Verdict::Failed(_)) => {
                    true
                }
                (Some(written), Some(service)) if written.is_seen() => {
                    step.is_migration || serves(service) || routes::has_only_gated_canaries(service)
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
        while self.stored.written.len() < self.plan.steps.len() {
            let ignored = match self.check_dependencies(services, now) {
                Ok(ignored) => ignored,
                Err(action) => return Some(*action),
            };

            let position = self.stored.written.len();
            match self
                .stored
                .handovers
                .prepare(&self.plan, position, services, now)
            {
                Some(Preparation::Perform(operation)) => {
                    return Some(self.perform(operation, None, now));
                }
                Some(Preparation::Stopping(name)) => return Some(Action::Wait(Wait::Stop(name))),
                Some(Preparation::Overdue(name)) => {
                    return Some(self.fail(Some(Cause::NotStopped(name)), services));
                }
                None => {}
            }

            let step = &self.plan.steps[position];
            let service = services.get(step.spec.name.as_str()).copied();
            let mut write = self.write_of(position, services);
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
            if write.edit.change == Change::Keep && write.context == Context::Alone {
                self.stored.written.push(Written::new(&write, monitor, now));
                continue;
            }

            tracing::info!(service = step.spec.name, change = ?write.edit.change, "writing a service");
            return Some(self.perform(Operation::Write(Box::new(write)), Some(monitor), now));
        }
        None
    }

    /// Returns the failures of the next step's optional dependencies if it may be written, or else the action to take.
    fn check_dependencies(
        &mut self,
        services: &Services<'_>,
        now: Time,
    ) -> Result<Vec<Cause>, Box<Action>> {
        let position = self.stored.written.len();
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

            let written = &self.stored.written[other];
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
            return self
                .prune(services, now)
                .unwrap_or(Action::Finish(Outcome::Detached));
        }
        // What the failed release has created goes early, whether the previous version works or not.
        if self.plan.purpose == Purpose::Undo {
            if let Some(removal) = self.plan.pruned.first()
                && self.limits.elapsed(now) < REMOVAL_DELAY
            {
                return Action::Wait(Wait::Removal(removal.name.clone()));
            }
            if let Some(action) = self.prune(services, now) {
                return action;
            }
        }

        let is_open = |monitor: &Monitor| {
            !matches!(monitor.verdict(), Verdict::Converged | Verdict::Failed(_))
        };
        let open = self.monitors().find(|(_, monitor)| is_open(monitor));
        if let Some(name) = open.map(|(name, _)| name.to_owned()) {
            self.settled = None;
            return Action::Wait(Wait::Service(name));
        }
        if !self.stored.causes.is_empty() {
            return Action::Finish(Outcome::Failed(self.stored.causes.clone()));
        }

        if !self.plan.pulls.is_empty() && !self.stored.has_pulled {
            return self.perform(Operation::Pull(self.plan.pulls.clone()), None, now);
        }

        let settled = *self.settled.get_or_insert(now);
        match self
            .routes
            .pending(&self.plan.routes, services, settled, now)
        {
            Ok(Some(name)) => Action::Wait(Wait::Route(name)),
            Ok(None) => match self.overtaken() {
                Some(outcome) => Action::Finish(outcome),
                None => self.prune(services, now).unwrap_or_else(|| self.succeed()),
            },
            Err(cause) => self.fail(Some(cause), services),
        }
    }

    fn succeed(&self) -> Action {
        tracing::info!("the release has succeeded");
        Action::Finish(Outcome::Succeeded)
    }

    /// Returns the removal of the pruned services, unless that is done.
    fn prune(&mut self, services: &Services<'_>, now: Time) -> Option<Action> {
        let mut pruned = self.plan.pruned.clone();
        pruned.retain(|removal| services.values().any(|service| service.id == removal.id));
        if pruned.is_empty() || self.stored.has_pruned {
            return None;
        }
        Some(self.perform(Operation::Remove(pruned), None, now))
    }

    /// Ends the release for its causes so far, and a further one. It is undone if any service can return.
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

impl Clock {
    /// Returns the release's time for the driver's time `now`.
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

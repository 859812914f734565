//! Judges the routes of a stack by their checks, from the first change of a release to its end.
//!
//! A good release may break a route for a while: a database restarts, or the old version lacks the new password. So
//! failures only count while every service that the site may need runs the version that it is meant to.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::http::{CheckRequest, CheckResult, labels};
use shoal_protocol::spec::{STOP_GRACE_NANOS_DEFAULT, ServiceSpec};

use crate::deadline::GRACE_FOR_NODE;
use crate::failure::Cause;
use crate::intent::Intent;
use crate::plan::RouteRules;
use crate::slots::{Services, Slots, is_running};

/// Time for which a route may fail, as an application may listen before it can respond.
const WARM_UP: Duration = Duration::from_secs(10);
/// The same for a route that fails as a server does that is still starting, or whose checks have no result.
const SLOW_START: Duration = Duration::from_secs(90);

/// A route that a service declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Its host name.
    pub host: String,
    /// Its path prefix.
    pub path: String,
    /// The name of its service.
    pub service: String,
}

impl Route {
    /// Returns the routes of a service. One without replicas has none to check.
    pub fn of(spec: &ServiceSpec) -> Vec<Self> {
        if spec.tasks_at_once() == Some(0) || spec.mode.is_job() {
            return Vec::new();
        }

        let declared = labels::parse(&spec.labels).unwrap_or_default();
        let routes = declared.into_iter().map(|route| Self {
            host: route.host,
            path: route.path,
            service: spec.name.clone(),
        });
        routes.collect()
    }

    /// Returns the host name with the path prefix.
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

/// One request for the check path of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The time at which it was sent.
    pub began: Time,
    /// What it has shown.
    pub outcome: CheckOutcome,
    /// The last result that any check of the route had, for users.
    pub result: Option<CheckResult>,
}

impl Check {
    /// Returns the check that has this `result`, if it has one. `last` is the check of the same route before it.
    pub fn new(began: Time, result: Option<CheckResult>, last: Option<Self>) -> Self {
        Self {
            began,
            outcome: CheckOutcome::of(result.as_ref()),
            result: result.or(last.and_then(|last| last.result)),
        }
    }
}

/// What a check has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The application responded well.
    Passed,
    /// It responded badly.
    Failed,
    /// It did not respond, or its proxy responded with 502 to 504.
    Unavailable,
    /// The node could not make the check.
    NoResult,
}

impl CheckOutcome {
    /// Classifies the result that a node has returned, if it has.
    pub fn of(result: Option<&CheckResult>) -> Self {
        let Some(result) = result else {
            return Self::NoResult;
        };
        match result.status {
            Some(..500) if !result.is_rejected => Self::Passed,
            Some(502..=504) | None => Self::Unavailable,
            Some(_) => Self::Failed,
        }
    }
}

impl RouteRules {
    /// Returns the request that checks a route.
    pub fn request(&self, route: &Route) -> CheckRequest {
        CheckRequest {
            host: route.host.clone(),
            path: route.path.clone(),
            earlier: self.statuses.get(&route.name()).copied(),
        }
    }

    fn requires(&self, route: &Route) -> bool {
        !self.exempt.contains(&route.service)
            && (self.worked.contains(&route.name()) || self.sites.contains(&route.service))
    }
}

/// Returns true if a site may fail while this service is being replaced. It is not so for a worker. A service that
/// listens counts as one if it is stateless, no site declares that it needs it, and it gets extra time to finish its jobs.
pub(crate) fn may_be_needed(service: &ServiceState) -> bool {
    let spec = &service.spec;
    let finishes_jobs =
        spec.task_template.container_spec.stop_grace_period > Some(STOP_GRACE_NANOS_DEFAULT);
    let is_declared = spec.is_guarded() || labels::of_routes(&spec.labels).next().is_some();

    let is_worker = service.is_worker || finishes_jobs && !is_declared && !service.has_data;
    !is_worker && !spec.mode.is_job()
}

/// Returns true if the new tasks of a site run, but none has passed its guard. While the old ones fail, checks go to the new
/// ones, so a failure then shows that neither version works.
pub(crate) fn has_only_gated_canaries(service: &ServiceState) -> bool {
    let slots = Slots::of(service, Intent::Update);
    let has_routes = labels::of_routes(&service.spec.labels).next().is_some();
    has_routes && slots.count(is_running) > 0 && slots.count(|task| task.is_serving) == 0
}

/// The checks so far. All times are on the release's own clock.
#[derive(Debug, Clone, Default)]
pub(crate) struct Routes {
    /// The last check of each route.
    last: BTreeMap<String, Check>,
    /// The time since which each route that has to work has not passed.
    failing_since: BTreeMap<String, Time>,
}

impl Routes {
    /// Records the last check of a route.
    pub(crate) fn record(&mut self, name: &str, check: Check) {
        if check.outcome == CheckOutcome::Passed {
            self.failing_since.remove(name);
        }
        self.last.insert(name.to_owned(), check);
    }

    /// Returns why a route fails the release, if one does. While the stack `is_in_transition`, none does.
    pub(crate) fn judge(
        &mut self,
        rules: &RouteRules,
        services: &Services<'_>,
        is_in_transition: bool,
        now: Time,
    ) -> Option<Cause> {
        if is_in_transition {
            self.failing_since.clear();
            return None;
        }

        for route in declared(services).filter(|route| rules.requires(route)) {
            let name = route.name();
            let last = self.last.get(&name);
            if last.is_some_and(|check| check.outcome == CheckOutcome::Passed) {
                continue;
            }

            let since = *self.failing_since.entry(name).or_insert(now);
            let is_overdue = match last {
                Some(check) if check.outcome == CheckOutcome::Failed => {
                    check.began >= since + WARM_UP
                }
                Some(_) | None => false,
            };
            if is_overdue || now >= since + SLOW_START {
                return Some(cause(rules, &route));
            }
        }
        None
    }

    /// Returns the name of a route that the release still waits for, once all services have converged at `settled`. Fails if a
    /// route has not passed in time, whatever the reason.
    pub(crate) fn pending(
        &self,
        rules: &RouteRules,
        services: &Services<'_>,
        settled: Time,
        now: Time,
    ) -> Result<Option<String>, Cause> {
        for route in declared(services) {
            let check = self
                .last
                .get(&route.name())
                .filter(|check| check.began >= settled);
            let is_required = rules.requires(&route);

            let is_pending = match check.map(|check| check.outcome) {
                Some(CheckOutcome::Passed) => false,
                _ if is_required && now >= settled + GRACE_FOR_NODE => {
                    return Err(cause(rules, &route));
                }
                _ if is_required => true,
                Some(CheckOutcome::NoResult) => false,
                Some(CheckOutcome::Failed | CheckOutcome::Unavailable) => {
                    rules.warms_up && now < settled + WARM_UP
                }
                None => now < settled + WARM_UP,
            };
            if is_pending {
                return Ok(Some(route.name()));
            }
        }
        Ok(None)
    }

    /// Returns true if the stack has routes that have to work, and all of them passed their last check.
    pub(crate) fn are_working(&self, rules: &RouteRules, services: &Services<'_>) -> bool {
        let mut required = declared(services)
            .filter(|route| rules.requires(route))
            .peekable();
        required.peek().is_some()
            && required.all(|route| {
                self.last
                    .get(&route.name())
                    .is_some_and(|check| check.outcome == CheckOutcome::Passed)
            })
    }
}

fn declared(services: &Services<'_>) -> impl Iterator<Item = Route> {
    services
        .values()
        .flat_map(|service| Route::of(&service.spec))
}

fn cause(rules: &RouteRules, route: &Route) -> Cause {
    let name = route.name();
    Cause::Route {
        has_worked: rules.worked.contains(&name),
        name,
    }
}

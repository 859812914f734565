//! Judges the routes of a stack by their checks, from the first change of a release to its end.
//!
//! A good release may break a route for a while: a database restarts, or the old version lacks the new password. The
//! rollout knows when that can be, and passes it in as a [`Scrutiny`].

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::http::{CheckRequest, CheckResult, labels};
use shoal_protocol::spec::ServiceSpec;

use crate::deadline::GRACE_FOR_NODE;
use crate::failure::Cause;
use crate::plan::{Plan, RouteRules};
use crate::slots::Services;

/// Time for which a route may fail, as an application may listen before it can respond.
const WARM_UP: Duration = Duration::from_secs(10);
/// The same while something behind the route may still be starting, or while its checks have no result.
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

    /// Returns true if the failure of a route undoes the release.
    fn requires(&self, route: &Route) -> bool {
        !self.exempt.contains(&route.service)
            && (self.worked.contains(&route.name()) || self.sites.contains(&route.service))
    }

    fn judges(&self, route: &Route) -> bool {
        self.requires(route) || self.are_all_judged && !self.exempt.contains(&route.service)
    }
}

/// What a failed check shows about a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scrutiny {
    /// Nothing: the stack is between two versions.
    Suspended,
    /// An error counts. No response may come from a server that listens before it has loaded.
    Lenient,
    /// Every failure counts, as all new servers have passed a health check.
    Strict,
}

/// What the routes say about a release whose services have reached some state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// Each has passed a check since.
    Passed,
    /// The route with this name has not yet.
    Pending(String),
    /// A route that undoes the release has not passed in time.
    Failed(Cause),
    /// The routes that undo the release have passed. Another one fails, as it did before.
    StillBroken(Cause),
}

/// The checks so far. All times are on the release's own clock.
#[derive(Debug, Clone, Default)]
pub(crate) struct Routes {
    /// The last check of each route.
    last: BTreeMap<String, Check>,
    /// The last time at which failures did not count.
    suspended_at: Option<Time>,
    /// The time since which each route has not passed.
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

    /// Returns why a route undoes the release, if one does.
    pub(crate) fn judge(
        &mut self,
        plan: &Plan,
        services: &Services<'_>,
        scrutiny: Scrutiny,
        now: Time,
    ) -> Option<Cause> {
        let suspended_at = *self.suspended_at.get_or_insert(now);
        if scrutiny == Scrutiny::Suspended {
            self.suspended_at = Some(now);
            self.failing_since.clear();
            return None;
        }

        for route in declared(services) {
            let name = route.name();
            if self.has_passed(&name) {
                continue;
            }

            let began = self.last.get(&name).map_or(now, |check| check.began);
            self.failing_since
                .entry(name)
                .or_insert(began.max(suspended_at));
            if plan.routes.requires(&route) && self.is_overdue(plan, &route, scrutiny, now) {
                return Some(cause(&plan.routes, &route));
            }
        }
        None
    }

    /// Returns whether the routes that undo the release have passed a check that began at or after `since`.
    pub(crate) fn confirm_required(
        &self,
        plan: &Plan,
        services: &Services<'_>,
        since: Time,
        now: Time,
    ) -> Confirmation {
        let mut required = declared(services).filter(|route| plan.routes.requires(route));
        match required.find(|route| self.outcome_since(route, since) != Some(CheckOutcome::Passed))
        {
            None => Confirmation::Passed,
            Some(route) if now < since + GRACE_FOR_NODE => Confirmation::Pending(route.name()),
            Some(route) => Confirmation::Failed(cause(&plan.routes, &route)),
        }
    }

    /// The same for all routes.
    pub(crate) fn confirm(
        &self,
        plan: &Plan,
        services: &Services<'_>,
        since: Time,
        now: Time,
    ) -> Confirmation {
        let required = self.confirm_required(plan, services, since, now);
        if required != Confirmation::Passed {
            return required;
        }

        let rules = &plan.routes;
        let is_late = now >= since + GRACE_FOR_NODE;
        for route in declared(services) {
            let has_time = match self.outcome_since(&route, since) {
                Some(CheckOutcome::Passed) => continue,
                // The result is only shown.
                None if !rules.judges(&route) && now < since + WARM_UP => true,
                Some(_) | None if !rules.judges(&route) => continue,
                Some(CheckOutcome::NoResult) | None => !is_late,
                Some(CheckOutcome::Failed | CheckOutcome::Unavailable) => {
                    rules.warms_up
                        && !is_late
                        && !self.is_overdue(plan, &route, Scrutiny::Lenient, now)
                }
            };
            return if has_time {
                Confirmation::Pending(route.name())
            } else {
                Confirmation::StillBroken(cause(rules, &route))
            };
        }
        Confirmation::Passed
    }

    /// Returns true if the stack has routes that undo the release, and all of them passed their last check.
    pub(crate) fn are_working(&self, rules: &RouteRules, services: &Services<'_>) -> bool {
        let mut required = declared(services)
            .filter(|route| rules.requires(route))
            .peekable();
        required.peek().is_some() && required.all(|route| self.has_passed(&route.name()))
    }

    /// Returns true if a route that worked before the release has failed a check that counts.
    pub(crate) fn is_one_failing(&self, rules: &RouteRules) -> bool {
        let mut failing = self.failing_since.keys();
        failing.any(|name| rules.worked.contains(name) && self.last.contains_key(name))
    }

    fn outcome_since(&self, route: &Route, since: Time) -> Option<CheckOutcome> {
        let check = self.last.get(&route.name())?;
        (check.began >= since).then_some(check.outcome)
    }

    fn has_passed(&self, name: &str) -> bool {
        let last = self.last.get(name);
        last.is_some_and(|check| check.outcome == CheckOutcome::Passed)
    }

    /// Returns true if a route has been failing for longer than it may.
    fn is_overdue(&self, plan: &Plan, route: &Route, scrutiny: Scrutiny, now: Time) -> bool {
        let name = route.name();
        let Some(&since) = self.failing_since.get(&name) else {
            return false;
        };

        // One check alone does not show that a failure lasts.
        let repeated = self.last.get(&name).filter(|check| check.began > since);
        let is_conclusive = match repeated.map(|check| check.outcome) {
            Some(CheckOutcome::Failed) => true,
            Some(CheckOutcome::Unavailable) => scrutiny == Scrutiny::Strict,
            Some(CheckOutcome::Passed | CheckOutcome::NoResult) | None => false,
        };
        // A new database may take a minute to set itself up, and a site that has never worked has no visitors to protect.
        let awaits_setup =
            !plan.routes.worked.contains(&name) && plan.creates_other_than(&route.service);

        let limit = if is_conclusive && !awaits_setup {
            WARM_UP
        } else {
            SLOW_START
        };
        now >= since + limit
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

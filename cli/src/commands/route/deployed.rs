//! Checks the routes of a stack during a deployment, and prints its last lines: the URL of each route, and whether its
//! application responds. The release judges the results.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::http::{CheckRequest, CheckResult, RouteStatus, TlsMode};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::{Check, CheckOutcome, Route, RouteRules};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ls::{self, SUMMARY_MAX};
use crate::client::Client;
use crate::error::CliError;
use crate::progress::{Clock, through_outage};
use crate::table::printable;

/// Time between two rounds of checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the daemon may be out of reach while the baseline is taken.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// Maximum number of routes that are checked concurrently.
const CHECKS_MAX: usize = 8;

/// What the routes of a stack did before a release.
#[derive(Debug, Default)]
pub(crate) struct Baseline {
    /// The status of each route that has worked, and so has to work afterwards.
    pub(crate) statuses: BTreeMap<String, Option<u16>>,
    /// True if there are such routes, and all of them work right before the release.
    pub(crate) is_working: bool,
}

impl Baseline {
    /// Checks the routes of these services before they change. A route that cannot be checked would go unjudged, so
    /// that is an error.
    pub(crate) async fn take(
        client: &Client,
        specs: impl Iterator<Item = &ServiceSpec>,
    ) -> Result<Self, CliError> {
        let mut results = stream::iter(specs.flat_map(Route::of))
            .map(async |route| {
                let request = RouteRules::default().request(&route);
                let result =
                    through_outage(OUTAGE_MAX, async || check(client, &request).await).await;
                (route.name(), result)
            })
            .buffer_unordered(CHECKS_MAX);

        let mut baseline = Self::default();
        while let Some((name, result)) = results.next().await {
            match result {
                Ok(result) if failure(&result).is_none() => {
                    baseline.statuses.insert(name, result.status);
                }
                Err(error) => {
                    return Err(CliError::Failed(format!(
                        "nothing was changed, as route {name} could not be checked: {error}"
                    )));
                }
                Ok(_) => {}
            }
        }
        baseline.is_working = !baseline.statuses.is_empty();
        Ok(baseline)
    }

    /// Adds the routes that worked before an earlier command.
    pub(crate) fn add_earlier(&mut self, statuses: BTreeMap<String, Option<u16>>) {
        self.is_working &= statuses.keys().all(|name| self.statuses.contains_key(name));
        self.statuses.extend(statuses);
    }

    /// Allows a route to lose a page, as it may in a rollback.
    pub(crate) fn forget_statuses(&mut self) {
        for status in self.statuses.values_mut() {
            *status = None;
        }
    }
}

/// Keeps checking the routes of a stack whose release the client drives.
pub(crate) struct Checker<'a> {
    client: &'a Client,
    clock: Clock,
    /// The request for each route, by its name.
    requests: RefCell<BTreeMap<String, CheckRequest>>,
    /// The last check of each.
    checks: RefCell<BTreeMap<String, Check>>,
    is_hurried: Notify,
}

impl<'a> Checker<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            clock: Clock::start(),
            requests: RefCell::default(),
            checks: RefCell::default(),
            is_hurried: Notify::new(),
        }
    }

    /// Returns the clock by which checks are dated.
    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// Sets the routes to check.
    pub(crate) fn follow(&self, requests: BTreeMap<String, CheckRequest>) {
        self.requests.replace(requests);
    }

    /// Begins the next round without a pause.
    pub(crate) fn hurry(&self) {
        self.is_hurried.notify_one();
    }

    pub(crate) fn checks(&self) -> BTreeMap<String, Check> {
        self.checks.borrow().clone()
    }

    pub(crate) async fn run(&self) -> ! {
        loop {
            let requests = self.requests.borrow().clone();
            let round =
                stream::iter(requests).for_each_concurrent(CHECKS_MAX, async |(name, request)| {
                    let began = self.clock.now();
                    let result = check(self.client, &request).await.ok();

                    let mut checks = self.checks.borrow_mut();
                    let check = Check::new(began, result, checks.remove(&name));
                    checks.insert(name, check);
                });
            round.await;
            let _ = timeout(INTERVAL, self.is_hurried.notified()).await;
        }
    }
}

/// Prints the routes of a stack to stderr, with the `results` of their checks. If `is_quiet`, prints only those whose
/// application fails.
pub(crate) async fn print(
    client: &Client,
    states: &ServiceStates,
    results: &BTreeMap<String, CheckResult>,
    is_quiet: bool,
) {
    let routes = Vec::from_iter(
        states
            .services
            .iter()
            .flat_map(|service| Route::of(&service.spec)),
    );
    if routes.is_empty() {
        return;
    }

    // The result of the deployment does not depend on this list.
    let mut all = ls::fetch(client).await.unwrap_or_default();
    all.retain(|status| routes.iter().any(|route| route.service == status.service));
    if !is_quiet {
        ls::warn(&all);
    }

    let lines = all.iter().enumerate().filter_map(|(position, route)| {
        let result = results.get(&route.name());
        let is_shown = !is_quiet && position < SUMMARY_MAX || result.and_then(failure).is_some();
        is_shown.then(|| describe(route, result))
    });
    for line in lines.take(2 * SUMMARY_MAX) {
        eprintln!("{}", printable(&line));
    }
}

async fn check(client: &Client, request: &CheckRequest) -> Result<CheckResult, CliError> {
    client.post("/shoal/routes/check", request).await
}

fn failure(result: &CheckResult) -> Option<String> {
    match result.status {
        _ if CheckOutcome::of(Some(result)) == CheckOutcome::Passed => None,
        Some(status) => Some(format!("it responds with status {status}")),
        None => Some(result.error.clone()),
    }
}

fn describe(route: &RouteStatus, result: Option<&CheckResult>) -> String {
    let has_tls = route.tls.parse() != Ok(TlsMode::Off);
    let scheme = if has_tls { "https" } else { "http" };
    let url = format!("{scheme}://{}", route.name());
    if let Some(cause) = result.and_then(failure) {
        return format!(
            "{url} has a problem: {cause}; see 'shoal service logs {}'",
            route.service
        );
    }

    let state = if !route.problem.is_empty() {
        "has a problem"
    } else if route.backends == 0 {
        "waits for its tasks"
    } else if has_tls && route.not_after.is_none() {
        "waits for its certificate; see 'shoal route ls'"
    } else if result.is_none() {
        "is deployed, and was not checked"
    } else {
        "is ready"
    };
    format!("{url} {state}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_ready_only_if_it_is_required() {
        let route = RouteStatus {
            host: "a.test".into(),
            service: "web".into(),
            tls: "off".into(),
            backends: 1,
            ..RouteStatus::default()
        };
        let result = |status| CheckResult {
            status,
            error: "timed out".into(),
            is_rejected: false,
        };

        for (result, want) in [
            (Some(result(Some(404))), "is ready"),
            (
                Some(result(Some(500))),
                "has a problem: it responds with status 500;",
            ),
            (Some(result(None)), "has a problem: timed out;"),
            (None, "is deployed, and was not checked"),
        ] {
            let line = describe(&route, result.as_ref());
            assert!(line.starts_with(&format!("http://a.test {want}")), "{line}");
        }
    }
}

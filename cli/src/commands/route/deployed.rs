//! The last lines of a deployment: the URL of each route, and whether its application responds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use shoal_protocol::http::{CheckRequest, CheckResult, RouteStatus, TlsMode};
use shoal_protocol::spec::ServiceSpec;
use tokio::time::{Instant, sleep};

use super::ls::{self, SUMMARY_MAX};
use crate::client::Client;
use crate::output::is_for_people;
use crate::table::printable;

/// How long a newly deployed application is retried, as it may listen before it can respond.
const WARM_UP: Duration = Duration::from_secs(10);
/// The longer retry period for an application that may still be starting, and whose failure would fail the deployment.
const SLOW_START: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of routes that are checked concurrently.
const CHECKS_MAX: usize = 8;

/// The routes of a deployment's services.
#[derive(Default)]
pub(crate) struct Routes {
    all: Vec<RouteStatus>,
    /// The results for the first routes; `None` if a route has no task to check, or the daemon cannot check it.
    results: Vec<Option<CheckResult>>,
}

/// What a deployment requires of routes.
#[derive(Debug, Default)]
pub(crate) struct Baseline {
    /// The status of each route that has worked before, and so has to work afterwards.
    pub(crate) statuses: BTreeMap<String, Option<u16>>,
    /// The services whose routes have to work in any case.
    pub(crate) required: BTreeSet<String>,
}

impl Baseline {
    /// Checks the routes of these services before they change.
    pub(crate) async fn take(client: &Client, specs: impl Iterator<Item = &ServiceSpec>) -> Self {
        let mut baseline = Self::default();
        for (route, result) in Routes::check(client, specs, false, &Self::default())
            .await
            .checked()
        {
            if let Some(result) = result.filter(|result| failure(result).is_none()) {
                baseline.statuses.insert(route.name(), result.status);
            }
        }
        baseline
    }

    /// Allows a route to lose a page, as it may in a rollback.
    pub(crate) fn forget_statuses(&mut self) {
        for status in self.statuses.values_mut() {
            *status = None;
        }
    }

    fn requires(&self, route: &RouteStatus) -> bool {
        self.statuses.contains_key(&route.name()) || self.required.contains(&route.service)
    }
}

impl Routes {
    /// Requests the check path of each route. After a change, an application gets time to warm up, and more if the
    /// `baseline` requires its route.
    pub(crate) async fn check(
        client: &Client,
        specs: impl Iterator<Item = &ServiceSpec>,
        has_changed: bool,
        baseline: &Baseline,
    ) -> Self {
        let all = ls::of_services(client, specs).await;
        let started = Instant::now();

        let results = stream::iter(all.iter().take(SUMMARY_MAX))
            .map(async |route| {
                let mut result = request(client, route, baseline).await?;
                let is_required = baseline.requires(route);
                while has_changed && started.elapsed() < retry_period(&result, is_required) {
                    sleep(RETRY_DELAY).await;
                    result = request(client, route, baseline).await?;
                }
                Some(result)
            })
            .buffered(CHECKS_MAX)
            .collect()
            .await;
        Self { all, results }
    }

    fn checked(&self) -> impl Iterator<Item = (&RouteStatus, Option<&CheckResult>)> {
        self.all.iter().zip(self.results.iter().map(Option::as_ref))
    }

    /// Returns why the routes fail a deployment, if they do.
    pub(crate) fn rejection(&self, baseline: &Baseline) -> Option<&'static str> {
        let mut failing = self
            .checked()
            .filter(|(_, result)| result.and_then(failure).is_some());
        let (route, _) = failing.find(|(route, _)| baseline.requires(route))?;
        Some(if baseline.statuses.contains_key(&route.name()) {
            "the site responded before this deployment, and fails now"
        } else {
            "the site failed before this deployment too, so nothing shows that the new version works"
        })
    }

    /// Prints the routes to stderr. If `is_quiet`, prints only those whose application fails.
    pub(crate) fn print(&self, is_quiet: bool) {
        if !is_quiet {
            if !is_for_people() {
                eprint!("{}", ls::summary(&self.all));
            }
            ls::warn(&self.all);
        }

        for (route, result) in self.checked() {
            if !is_quiet || result.and_then(failure).is_some() {
                eprintln!("{}", printable(&describe(route, result)));
            }
        }
    }
}

async fn request(client: &Client, route: &RouteStatus, baseline: &Baseline) -> Option<CheckResult> {
    if route.backends == 0 {
        return None;
    }

    let request = CheckRequest {
        host: route.host.clone(),
        path: route.path.clone(),
        earlier: baseline.statuses.get(&route.name()).copied().flatten(),
    };
    client.post("/shoal/routes/check", &request).await.ok()
}

/// Returns how long a route with this result is retried.
fn retry_period(result: &CheckResult, is_required: bool) -> Duration {
    match result.status {
        Some(..500) if !result.is_rejected => Duration::ZERO,
        Some(502..=504) | None if is_required => SLOW_START,
        Some(_) | None => WARM_UP,
    }
}

fn failure(result: &CheckResult) -> Option<String> {
    match result.status {
        Some(..500) if !result.is_rejected => None,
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

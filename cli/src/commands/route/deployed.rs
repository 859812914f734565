//! The last lines of a deployment: the URL of each route, and whether its application responds.

use std::collections::BTreeSet;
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
const WARM_UP: Duration = Duration::from_secs(15);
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

/// Returns the names of these services' routes that are currently healthy.
pub(crate) async fn responding(
    client: &Client,
    specs: impl Iterator<Item = &ServiceSpec>,
) -> BTreeSet<String> {
    let routes = Routes::check(client, specs, false, &BTreeSet::new()).await;
    routes
        .checked()
        .filter(|(_, result)| result.is_some_and(|result| failure(result).is_none()))
        .map(|(route, _)| route.name())
        .collect()
}

impl Routes {
    /// Requests the root of each route. After a change, an application gets time to warm up, and more if its route was
    /// among the `responding` ones.
    pub(crate) async fn check(
        client: &Client,
        specs: impl Iterator<Item = &ServiceSpec>,
        has_changed: bool,
        responding: &BTreeSet<String>,
    ) -> Self {
        let all = ls::of_services(client, specs).await;
        let started = Instant::now();

        let results = stream::iter(all.iter().take(SUMMARY_MAX))
            .map(async |route| {
                let mut result = request(client, route).await?;
                let has_responded = responding.contains(&route.name());
                while has_changed && started.elapsed() < retry_period(&result, has_responded) {
                    sleep(RETRY_DELAY).await;
                    result = request(client, route).await?;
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

    /// Returns true if one of the routes that were `responding` fails.
    pub(crate) fn has_regressed(&self, responding: &BTreeSet<String>) -> bool {
        self.checked().any(|(route, result)| {
            result.and_then(failure).is_some() && responding.contains(&route.name())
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

async fn request(client: &Client, route: &RouteStatus) -> Option<CheckResult> {
    if route.backends == 0 {
        return None;
    }

    let request = CheckRequest {
        host: route.host.clone(),
        path: route.path.clone(),
        earlier: None,
    };
    client.post("/shoal/routes/check", &request).await.ok()
}

/// Returns how long a route with this result is retried.
fn retry_period(result: &CheckResult, has_responded: bool) -> Duration {
    match result.status {
        Some(..500) => Duration::ZERO,
        Some(502..=504) | None if has_responded => SLOW_START,
        Some(_) | None => WARM_UP,
    }
}

fn failure(result: &CheckResult) -> Option<String> {
    match result.status {
        Some(..500) => None,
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
    fn a_route_is_ready_only_if_it_has_responded() {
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

//! Checks the routes of a stack before a release, and prints the last lines after it: the URL of each route, and whether its
//! application responds.

use shoal_protocol::stack::RouteStatuses;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::http::{CheckRequest, CheckResult, RouteStatus, TlsMode};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::{CheckOutcome, Route, RouteRules};

use super::ls::{self, SUMMARY_MAX};
use crate::client::Client;
use crate::error::CliError;
use crate::progress::through_outage;
use crate::table::printable;

/// Time for which the daemon may be out of reach while the routes are checked.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// Maximum number of routes that are checked concurrently.
const CHECKS_MAX: usize = 8;

/// Returns the routes of these services that work, and so have to work after a release. A route that cannot be checked would go
/// unjudged, so that is an error.
pub(crate) async fn working(
    client: &Client,
    specs: impl Iterator<Item = &ServiceSpec>,
) -> Result<RouteStatuses, CliError> {
    let mut results = stream::iter(specs.flat_map(Route::of))
        .map(async |route| {
            let request = RouteRules::default().request(&route);
            let result = through_outage(OUTAGE_MAX, async || check(client, &request).await).await;
            (route.name(), result)
        })
        .buffer_unordered(CHECKS_MAX);

    let mut statuses = RouteStatuses::new();
    while let Some((name, result)) = results.next().await {
        let result = result.map_err(|error| {
            error.reworded(|error| {
                format!("nothing was changed, as route {name} could not be checked: {error}")
            })
        })?;
        if failure(&result).is_none() {
            statuses.insert(name, result.status);
        }
    }
    Ok(statuses)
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

//! The last lines of a deployment: the URL of each route, and whether its application responds.

use std::time::Duration;

use futures::{StreamExt, stream};
use shoal_protocol::http::{CheckRequest, CheckResult, RouteStatus, TlsMode};
use shoal_protocol::spec::ServiceSpec;
use tokio::time::{Instant, sleep};

use super::ls::{self, SUMMARY_MAX};
use crate::client::Client;
use crate::output::is_for_people;
use crate::table::printable;

/// Time for which an application that was just deployed is asked again, as it may listen before it can respond.
const WARM_UP: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Upper bound on the routes that are checked at once.
const CHECKS_MAX: usize = 8;

/// Prints the routes of these services to stderr. `has_changed` is false if the deployment changed no service.
pub(crate) async fn show(
    client: &Client,
    specs: impl Iterator<Item = &ServiceSpec>,
    has_changed: bool,
) {
    let routes = ls::of_services(client, specs).await;
    if !is_for_people() {
        eprint!("{}", ls::summary(&routes));
    }
    ls::warn(&routes);

    let deadline = Instant::now() + if has_changed { WARM_UP } else { Duration::ZERO };
    let mut checks = stream::iter(routes.iter().take(SUMMARY_MAX))
        .map(async |route| (route, check(client, route, deadline).await))
        .buffered(CHECKS_MAX);
    while let Some((route, result)) = checks.next().await {
        eprintln!("{}", printable(&describe(route, result.as_ref())));
    }
}

/// Returns `None` if the route has no task to ask, or the daemon cannot ask it.
async fn check(client: &Client, route: &RouteStatus, deadline: Instant) -> Option<CheckResult> {
    if route.backends == 0 {
        return None;
    }

    let request = CheckRequest {
        host: route.host.clone(),
        path: route.path.clone(),
    };
    loop {
        let result: CheckResult = client.post("/shoal/routes/check", &request).await.ok()?;
        if failure(&result).is_none() || Instant::now() >= deadline {
            return Some(result);
        }
        sleep(RETRY_DELAY).await;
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

//! Determines whether a backend that left a request unanswered responds at all.
//!
//! The request itself proves nothing: it may be a long poll, or an attacker's attempt to steer the load. The proxy
//! therefore sends its own request, and only that one decides. Backends that respond to requests are never probed.

use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::Arc;

use hyper::header::{
    ACCEPT, CONTENT_TYPE, HOST, HeaderValue, LOCATION, SET_COOKIE, TE, USER_AGENT,
};
use hyper::http::response::Parts;
use hyper::{Method, Request, StatusCode, Uri};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::balancer::Upstream;
use crate::error::Error;
use crate::forwarded::Client;
use crate::request_body::RequestBody;
use crate::router::ActiveRoute;
use crate::table::{Protocol, Route, Scheme};
use crate::target;
use crate::worker::{Shared, Worker};

/// Maximum number of requests in one [`visit`].
const REDIRECTS_MAX: usize = 8;

/// The media type of gRPC, and the method of its health check. Source: gRPC, `PROTOCOL-HTTP2.md`, `health-checking.md`.
const GRPC: &str = "application/grpc";
const GRPC_HEALTH: &str = "/grpc.health.v1.Health/Check";

/// A request that awaits a backend's response. If it is dropped before that, for any reason, the backend is probed.
pub(crate) struct Unanswered<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) route: &'a Arc<ActiveRoute>,
    pub(crate) backend: &'a Arc<Upstream>,
}

impl Unanswered<'_> {
    pub(crate) fn answered(self) {
        self.backend.record_answer();
        // Skips `drop`, which would start a probe.
        std::mem::forget(self);
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        start(self.worker, self.route, self.backend);
    }
}

/// Probes a backend until it responds to any request or leaves the table. Does nothing if it is already being probed.
pub(crate) fn start(worker: &Worker, route: &Arc<ActiveRoute>, backend: &Arc<Upstream>) {
    if !backend.begin_probing() {
        return;
    }

    let probe = Probe {
        shared: worker.shared.clone(),
        route: route.clone(),
        backend: backend.clone(),
    };
    worker.runtime.spawn(async move {
        probe.backend.retired.run_until_cancelled(probe.run()).await;
        probe.backend.end_probing();
    });
}

/// Requests the check path of a route and follows redirects within the route, such as to a login page. Returns the
/// last status.
///
/// A loop counts as 508. A redirect that sets a cookie is not followed, as the probe does not store cookies.
pub(crate) async fn visit(
    shared: &Shared,
    route: &Route,
    backend: &Upstream,
) -> Result<u16, Error> {
    // A gRPC server has no root page. It shows that it works by responding to a call, even with "unimplemented".
    if route.protocol == Protocol::H2c
        && route.check.is_none()
        && let Ok(head) = request(shared, route, backend, Method::POST, GRPC_HEALTH).await
        && head
            .headers
            .get(CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(GRPC.as_bytes()))
    {
        return Ok(head.status.as_u16());
    }

    let mut path = check_path(route);
    for _ in 0..REDIRECTS_MAX {
        let head = request(shared, route, backend, Method::GET, &path).await?;

        let location = head
            .headers
            .get(LOCATION)
            .and_then(|value| value.to_str().ok());
        let is_followed = head.status.is_redirection() && !head.headers.contains_key(SET_COOKIE);
        match location.and_then(|location| path_within(route, location)) {
            Some(next) if is_followed => path = next,
            Some(_) | None => return Ok(head.status.as_u16()),
        }
    }
    Ok(StatusCode::LOOP_DETECTED.as_u16())
}

/// Returns the path by which the tasks of a route are judged, as they see it.
pub(crate) fn check_path(route: &Route) -> String {
    route.check.clone().unwrap_or_else(|| root(route))
}

/// Returns the root path of a route as the backend sees it.
fn root(route: &Route) -> String {
    let prefix = if route.strip_prefix { "" } else { &route.path };
    format!("{prefix}/")
}

/// Returns the host name for a probe: the canonical one, as visitors are redirected to it. A wildcard is not a valid
/// name, so a label is made up for it.
fn host(route: &Route) -> String {
    route
        .canonical
        .as_ref()
        .unwrap_or(&route.host)
        .replace('*', "probe")
}

fn scheme(route: &Route) -> Scheme {
    if route.https {
        Scheme::Https
    } else {
        Scheme::Http
    }
}

/// Returns the path of a URL as the backend sees it; `None` if the URL does not belong to the route.
fn path_within(route: &Route, location: &str) -> Option<String> {
    let origin = format!("{}://{}", scheme(route).as_str(), host(route));
    let path = location.trim_prefix(&origin);
    let rest = path.strip_prefix(&route.path)?.strip_prefix('/')?;

    // A location that starts with `//` names a host, not a path.
    let is_path = !rest.starts_with('/') && path.parse::<Uri>().is_ok();
    is_path.then(|| format!("{}{rest}", root(route)))
}

/// Sends the proxy's own request, and returns the head of the response.
///
/// It has the headers of a visitor's request. Without them, many applications would only redirect it to HTTPS.
async fn request(
    shared: &Shared,
    route: &Route,
    backend: &Upstream,
    method: Method,
    path: &str,
) -> Result<Parts, Error> {
    let host = HeaderValue::try_from(host(route)).map_err(|_| Error::NoRoute)?;
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, &host)
        .header(ACCEPT, "*/*")
        .header(USER_AGENT, "shoal-probe")
        .body(RequestBody::default())
        .map_err(|_| Error::NoRoute)?;
    if path == GRPC_HEALTH {
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }

    // A probe has no client, so its forwarded headers carry the unspecified address.
    Client::new(Ipv4Addr::UNSPECIFIED.into(), scheme(route))
        .set_headers(request.headers_mut(), &host);
    target::set_form(&mut request, backend.protocol)?;

    let opened = shared.connect(backend).await;
    let mut connection = opened.map_err(|error| Error::of_connect(&error))?;
    match connection.send(request).await {
        Ok(response) => Ok(response.into_parts().0),
        Err(failure) => Err(Error::of_request(failure.error(), false)),
    }
}

struct Probe {
    shared: Arc<Shared>,
    route: Arc<ActiveRoute>,
    backend: Arc<Upstream>,
}

impl Probe {
    async fn run(&self) {
        let limits = &self.shared.limits;
        loop {
            sleep(limits.probe_interval).await;
            if self.backend.has_answered() {
                break;
            }

            // A late response counts too, so that a backend that is merely slow is restored.
            let mut sent = pin!(self.send());
            let mut result = timeout(2 * limits.probe_interval, &mut sent).await;
            if result.is_err() {
                self.fail(Error::ResponseTimeout);
                result = timeout(limits.response_timeout, sent).await;
            }
            match result.unwrap_or(Err(Error::ResponseTimeout)) {
                Ok(()) => break,
                Err(error) => self.fail(error),
            }
        }

        if self.backend.failure().is_some() {
            info!(task = %self.backend.name, "a task is responding again");
        }
    }

    /// Sends `OPTIONS`, which has no side effects and is cheap to reject. Any status counts as success.
    async fn send(&self) -> Result<(), Error> {
        let route = &self.route.config;
        let path = root(route);
        let sent = request(&self.shared, route, &self.backend, Method::OPTIONS, &path);
        sent.await.map(drop)
    }

    fn fail(&self, error: Error) {
        if self.backend.record_failed_probe(error, Instant::now()) {
            warn!(task = %self.backend.name, %error, "ejecting a task until it responds");
        }
    }
}

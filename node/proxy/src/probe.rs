//! Finds out whether a backend that left a request unanswered answers at all.
//!
//! The request itself proves nothing: it may be a long poll, or a stranger's way to steer the load. So the proxy sends
//! one of its own, and only that decides. Backends that answer their requests are never probed.

use std::net::Ipv4Addr;
use std::pin::pin;
use std::sync::Arc;

use hyper::header::{ACCEPT, HOST, HeaderValue, USER_AGENT};
use hyper::{Method, Request};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::balancer::Upstream;
use crate::error::Error;
use crate::forwarded::Client;
use crate::request_body::RequestBody;
use crate::router::ActiveRoute;
use crate::table::{Route, Scheme};
use crate::target;
use crate::worker::{Shared, Worker};

/// A request that a backend has yet to answer. If it is dropped before that, for any reason, the backend is probed.
pub(crate) struct Unanswered<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) route: &'a Arc<ActiveRoute>,
    pub(crate) backend: &'a Arc<Upstream>,
}

impl Unanswered<'_> {
    pub(crate) fn answered(self) {
        self.backend.record_answer();
        std::mem::forget(self);
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        start(self.worker, self.route, self.backend);
    }
}

/// Probes a backend until it answers any request or leaves the table, unless that is being done already.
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

/// Sends a request of the proxy's own for the root of a route, and returns the status of the response.
///
/// It has the headers of a visitor's request. Without them, many applications would only redirect it to HTTPS.
pub(crate) async fn request(
    shared: &Shared,
    route: &Route,
    backend: &Upstream,
    method: Method,
) -> Result<u16, Error> {
    let prefix = if route.strip_prefix { "" } else { &route.path };
    let host = route.canonical.as_ref().unwrap_or(&route.host);
    let host = HeaderValue::try_from(host.replace('*', "probe")).map_err(|_| Error::NoRoute)?;
    let mut request = Request::builder()
        .method(method)
        .uri(format!("{prefix}/"))
        .header(HOST, &host)
        .header(ACCEPT, "*/*")
        .header(USER_AGENT, "shoal-probe")
        .body(RequestBody::default())
        .map_err(|_| Error::NoRoute)?;

    let scheme = if route.https {
        Scheme::Https
    } else {
        Scheme::Http
    };
    Client::new(Ipv4Addr::UNSPECIFIED.into(), scheme).set_headers(request.headers_mut(), &host);
    target::set_form(&mut request, backend.protocol)?;

    let opened = shared.connect(backend).await;
    let mut connection = opened.map_err(|error| Error::of_connect(&error))?;
    match connection.send(request).await {
        Ok(response) => Ok(response.status().as_u16()),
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

            // A late answer counts too, so that a backend which is merely slow comes back.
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
            info!(task = %self.backend.name, "a task answers again");
        }
    }

    /// Sends `OPTIONS`, which has no effect and is cheap to refuse. Any status will do.
    async fn send(&self) -> Result<(), Error> {
        let sent = request(
            &self.shared,
            &self.route.config,
            &self.backend,
            Method::OPTIONS,
        );
        sent.await.map(drop)
    }

    fn fail(&self, error: Error) {
        if self.backend.record_failed_probe(error, Instant::now()) {
            warn!(task = %self.backend.name, %error, "ejecting a task until it answers");
        }
    }
}

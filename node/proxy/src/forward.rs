//! Sends a request to a backend and waits for the head of the response. Decides whether a failed request is retried.
//!
//! Any request is retried while no byte of it was sent. After that only one with a safe method and without a body is,
//! and only once, since it may be the request that makes backends crash.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::{Request, Response};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::balancer::Upstream;
use crate::connect::{self, Checkout};
use crate::error::Error;
use crate::probe::Unanswered;
use crate::request_body::{Progress, RequestBody};
use crate::router::ActiveRoute;
use crate::worker::Worker;
use crate::{pool, target};

/// Maximum number of connections on which a request is tried. After that it gets 502.
const ATTEMPTS_MAX: usize = 4;

/// A request that cannot be repeated takes no connection that has been idle for longer, as it would be lost if the
/// backend closed that connection at the same moment. Gunicorn does so after two seconds.
const UNREPEATABLE_IDLE_MAX: Duration = Duration::from_secs(1);

/// Returns the head of the response, and the connection on which its body arrives.
pub(crate) async fn forward(
    worker: &Worker,
    route: &Arc<ActiveRoute>,
    pinned: Option<&Arc<Upstream>>,
    mut request: Request<RequestBody>,
    now: Instant,
) -> Result<(Response<Incoming>, Checkout), Error> {
    let timeout = route
        .config
        .timeout
        .unwrap_or(worker.shared.limits.response_timeout);
    let progress = request.body().progress();

    let mut spare = copy_if_repeatable(&request);
    let idle_max = if spare.is_some() {
        pool::IDLE_MAX
    } else {
        UNREPEATABLE_IDLE_MAX
    };
    let mut checkout = connect::checkout(worker, route, pinned, idle_max, now).await?;

    let mut attempts = 1;
    loop {
        let Checkout {
            backend,
            connection,
        } = &mut checkout;
        target::set_form(&mut request, backend.protocol)?;

        let unanswered = Unanswered {
            worker,
            route,
            backend,
        };
        let (error, unsent) = tokio::select! {
            biased;
            sent = connection.send(request) => match sent {
                Ok(response) => {
                    unanswered.answered();
                    return Ok((response, checkout));
                }
                Err(mut failure) => {
                    debug!(task = %backend.name, error = ?failure.error(), "a request to a backend failed");
                    (Error::of_request(failure.error(), progress.is_some()), failure.take_message())
                }
            },
            error = silence(timeout, progress.as_deref()) => return Err(error),
            () = has_better(worker, route, backend), if spare.is_some() && !backend.is_local => {
                debug!(task = %backend.name, "giving up a request to a suspect node");
                (Error::ConnectionTerminated, None)
            }
        };
        drop(unanswered);

        if attempts >= ATTEMPTS_MAX {
            debug!(task = %backend.name, attempts, "a request has no attempts left");
            return Err(error);
        }

        // A request that was already sent may be repeated once, and only if it is safe.
        request = match unsent {
            Some(request) => request,
            None => spare.take().ok_or(error)?,
        };
        attempts += 1;
        worker.shared.metrics.retries.inc();
        debug!(failed = %backend.name, attempt = attempts, "retrying a request");

        let failed = backend.endpoint;
        drop(checkout);
        checkout = connect::reconnect(worker, route, failed).await?;
    }
}

fn copy_if_repeatable(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    if !request.method().is_safe() || !request.body().is_end_stream() {
        return None;
    }

    let mut copy = Request::default();
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// Completes when no part of the request has been sent for `timeout`, with the error that blames the silent side.
async fn silence(timeout: Duration, upload: Option<&Progress>) -> Error {
    let mut since = Instant::now();
    loop {
        sleep_until(since + timeout).await;
        match upload {
            Some(upload) if upload.last_frame.get() > since => since = upload.last_frame.get(),
            Some(upload) if upload.awaits_client.load(Relaxed) => return Error::RequestTimeout,
            Some(_) | None => return Error::ResponseTimeout,
        }
    }
}

/// Completes when the node of `backend` is suspect and that of another backend is not. A machine that loses power
/// closes no connection, so the request would otherwise wait until the node is found dead.
async fn has_better(worker: &Worker, route: &ActiveRoute, backend: &Upstream) {
    loop {
        backend.suspected.notified().await;
        let route = worker.shared.router.borrow().refresh(route);
        if route.is_some_and(|route| route.upstreams.iter().any(|other| !other.is_suspect())) {
            return;
        }
    }
}

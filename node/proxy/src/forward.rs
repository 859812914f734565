//! Sends a request to a backend and waits for the head of the response. Decides whether a failed request is retried.
//!
//! Any request is retried as long as none of it has been sent. After that, only a request with a safe method and no
//! body is retried, only once, and where [`crate::retry`] allows it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::Request;
use hyper::body::Body;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::balancer::Upstream;
use crate::connect::{self, Checkout, Forwarded};
use crate::error::Error;
use crate::probe::Unanswered;
use crate::recheck;
use crate::request_body::{Progress, RequestBody};
use crate::retry::{self, suspected};
use crate::router::ActiveRoute;
use crate::worker::Worker;
use crate::{pool, rollout, target};

/// Maximum number of connections on which a request is tried. After that it gets 502.
const ATTEMPTS_MAX: usize = 4;

/// Requests with a larger body than this do not count towards a backend's latency.
const MEASURED_BYTES_MAX: u64 = 16 << 10;

/// Returns the response to a request.
pub(crate) async fn forward(
    worker: &Worker,
    route: &Arc<ActiveRoute>,
    pinned: Option<&Arc<Upstream>>,
    mut request: Request<RequestBody>,
    now: Instant,
) -> Result<Forwarded, Error> {
    let timeout = route
        .config
        .timeout
        .unwrap_or(worker.shared.limits.response_timeout);
    let progress = request.body().progress();

    // Sending consumes the request, so the copy for a second attempt has to be made in advance.
    let mut spare = copy_if_repeatable(&request);
    let idle_max = if spare.is_some() {
        pool::IDLE_MAX
    } else {
        pool::UNREPEATABLE_IDLE_MAX
    };
    let mut checkout = connect::checkout(worker, route, pinned, idle_max, now).await?;

    let mut attempts = 1;
    let mut was_sent = false;
    loop {
        let Checkout {
            backend,
            connection,
        } = &mut checkout;
        target::set_form(&mut request, backend.protocol)?;
        // Read in advance, as a canary that fails loses its role at once.
        let is_canary = route.is_updating && backend.is_canary();

        // The duration of an upload depends on its client.
        let is_measured = request
            .body()
            .size_hint()
            .exact()
            .is_some_and(|length| length <= MEASURED_BYTES_MAX);
        let stopwatch = is_measured.then(|| backend.start_stopwatch(Instant::now()));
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
                    if let Some(stopwatch) = stopwatch {
                        stopwatch.stop(response.status());
                    }
                    backend.responses.record(response.status().as_u16());
                    if response.status().is_server_error() {
                        recheck::start(worker, route, backend);
                    }

                    let chosen = backend.endpoint;
                    let first = Forwarded { response, checkout, chosen };
                    // During an update, the other version may be able to serve what this one cannot.
                    if route.is_updating && let Some(spare) = spare {
                        return Ok(Box::pin(rollout::improve(worker, route, first, spare)).await);
                    }
                    return Ok(first);
                }
                Err(mut failure) => {
                    debug!(task = %backend.name, error = ?failure.error(), "a request to a backend failed");
                    let error = Error::of_request(failure.error(), progress.is_some());
                    (error, failure.take_message())
                }
            },
            error = idle_timeout(timeout, progress.as_deref()) => return Err(error),
            () = suspected(worker, route, backend), if spare.is_some() && !backend.is_local => {
                debug!(task = %backend.name, "abandoning a request to a suspect node");
                (Error::ConnectionTerminated, None)
            }
        };
        // Dropping these starts a probe of the backend, and ends the latency measurement as a failure.
        drop((unanswered, stopwatch));

        if attempts >= ATTEMPTS_MAX {
            debug!(task = %backend.name, attempts, "a request has no attempts left");
            return Err(error);
        }

        // A request that was already sent may be repeated once, and only if it is safe.
        was_sent |= unsent.is_none();
        request = match unsent {
            Some(request) => request,
            None => spare.take().ok_or(error)?,
        };
        attempts += 1;
        worker.shared.metrics.retries.inc();
        debug!(failed = %backend.name, attempt = attempts, "retrying a request");

        let failed = Arc::clone(backend);
        // The failed attempt must not keep its connection, or count as load, while the next one connects.
        drop(checkout);
        checkout = if was_sent {
            Box::pin(retry::connection(worker, route, &failed, is_canary)).await?
        } else {
            connect::reconnect(worker, route, vec![failed.endpoint]).await?
        };
    }
}

/// Returns a copy of a request that may be sent twice: a safe method has no effect, and bodies are not buffered.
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

/// Completes when no part of the request has been sent for `timeout`. The error blames the side that stalled.
async fn idle_timeout(timeout: Duration, upload: Option<&Progress>) -> Error {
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

//! While two versions of a service run, repeats a request on the other version if the first cannot serve it.
//!
//! A page refers to the assets of its own version, which the other version lacks. The same rule hides the server errors
//! of a bad version from visitors. It needs no cookie, so it also works behind a cache, and for cross-origin requests.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use shoal_balancer::judge::SLOW_RESPONSE;
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::balancer::{self, Selected};
use crate::connect::{self, Checkout, Forwarded};
use crate::pool::UNREPEATABLE_IDLE_MAX;
use crate::request_body::RequestBody;
use crate::router::ActiveRoute;
use crate::target;
use crate::worker::Worker;

/// Returns `first`, unless it is a miss and another version serves `request`, which must be repeatable.
pub(crate) async fn improve(
    worker: &Worker,
    route: &Arc<ActiveRoute>,
    first: Forwarded,
    request: Request<RequestBody>,
) -> Forwarded {
    if !is_miss(first.response.status()) {
        return first;
    }
    let Some(other) = other_version(worker, route, &first.checkout.backend) else {
        return first;
    };

    debug!(task = %other.name, status = %first.response.status(), "repeating a request on another version");
    let Ok(Some((response, checkout))) = timeout(SLOW_RESPONSE, send(worker, other, request)).await
    else {
        return first;
    };

    let status = response.status();
    checkout.backend.responses.record(status.as_u16());
    if is_miss(status) {
        return first;
    }
    Forwarded {
        response,
        checkout,
        // A sticky session stays with its backend, although another one has served this request.
        chosen: first.chosen,
    }
}

/// Returns true for a response that another version might improve on: it may have the file, or lack the bug.
fn is_miss(status: StatusCode) -> bool {
    status == StatusCode::NOT_FOUND || status.is_server_error()
}

fn other_version(worker: &Worker, route: &ActiveRoute, first: &Selected) -> Option<Selected> {
    let version = first.rollout().version;
    let mut others = route.upstreams.clone();
    others.retain(|other| other.rollout().version != version && !other.is_suspect());
    balancer::choose(&others, &[], true, &mut *worker.rng.lock(), Instant::now())
}

async fn send(
    worker: &Worker,
    backend: Selected,
    mut request: Request<RequestBody>,
) -> Option<(Response<Incoming>, Checkout)> {
    target::set_form(&mut request, backend.protocol).ok()?;
    // The backend may have closed an idle connection, and there is no further attempt.
    let (backend, connection) = connect::attempt(worker, backend, UNREPEATABLE_IDLE_MAX).await;

    let mut connection = connection.ok()?;
    let response = connection.send(request).await.ok()?;
    let checkout = Checkout {
        backend,
        connection,
    };
    Some((response, checkout))
}

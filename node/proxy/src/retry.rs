//! Decides where a request is repeated after its connection closed without a response.
//!
//! The request may be what ended its task, as by exhausting its memory, and would then end the next task too. So it
//! goes to another task only if something else explains the failure. Otherwise it goes to the same task again, which
//! covers a keep-alive connection that the task closed just as the request was sent.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::balancer::Upstream;
use crate::connect::{self, Checkout};
use crate::error::Error;
use crate::router::ActiveRoute;
use crate::worker::Worker;

/// Returns a connection on which to repeat a request that was sent to `failed`. `route` is the one by which it was sent.
pub(crate) async fn connection(
    worker: &Worker,
    route: &ActiveRoute,
    failed: &Arc<Upstream>,
    was_canary: bool,
) -> Result<Checkout, Error> {
    // The old version hides a new one that crashes. It is still at its full size, so the site has lost nothing yet.
    if was_canary
        && route
            .old_backends()
            .any(|old| old.endpoint != failed.endpoint)
    {
        debug!(task = %failed.name, "repeating a canary's request on the old version");
        let canaries = route.upstreams.iter().filter(|other| other.is_canary());
        let mut avoided: Vec<_> = canaries.map(|canary| canary.endpoint).collect();
        avoided.push(failed.endpoint);
        return connect::reconnect(worker, route, avoided).await;
    }

    if !failed.is_suspect()
        && !failed.is_stopped_on_purpose()
        && let Some(checkout) = same_task(worker, route, failed).await?
    {
        return Ok(checkout);
    }
    debug!(task = %failed.name, "repeating a request elsewhere, as its task was stopped or its node is lost");
    connect::reconnect(worker, route, vec![failed.endpoint]).await
}

/// Connects to the task again. Returns `None` if its node does not respond, and an error if the node says that the
/// task accepts no connections.
async fn same_task(
    worker: &Worker,
    route: &ActiveRoute,
    task: &Arc<Upstream>,
) -> Result<Option<Checkout>, Error> {
    let attempt = connect::attempt(worker, task.select(), Duration::ZERO);
    let (backend, result) = tokio::select! {
        attempted = timeout(worker.shared.limits.connect_timeout, attempt) => match attempted {
            Ok(attempted) => attempted,
            Err(_) if task.is_local => return Err(Error::ConnectionTerminated),
            Err(_) => return Ok(None),
        },
        () = suspected(worker, route, task) => return Ok(None),
    };

    match result {
        Ok(connection) => Ok(Some(Checkout {
            backend,
            connection,
        })),
        Err(error) if error.kind() == io::ErrorKind::HostUnreachable => Ok(None),
        Err(error) => {
            debug!(task = %task.name, %error, "not repeating a request that may have ended its task");
            task.record_failure(Instant::now());
            Err(Error::ConnectionTerminated)
        }
    }
}

/// Completes when the node of `backend` is suspect and that of another backend is not. A machine that loses power
/// does not close its connections, so the request would otherwise wait until the node is declared down.
pub(crate) async fn suspected(worker: &Worker, route: &ActiveRoute, backend: &Upstream) {
    loop {
        backend.suspected.notified().await;
        let route = worker.shared.router.borrow().refresh(route);
        if route.is_some_and(|route| route.upstreams.iter().any(|other| !other.is_suspect())) {
            return;
        }
    }
}

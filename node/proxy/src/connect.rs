//! Finds a connection for a request: from a pool, or by trying backends in turn and hedging slow attempts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::Response;
use hyper::body::Incoming;
use shoal_balancer::{HEDGE_DELAY, Role};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::balancer::{self, Selected, Upstream};
use crate::config::Limits;
use crate::error::Error;
use crate::pool::Connection;
use crate::probe;
use crate::router::ActiveRoute;
use crate::table::Endpoint;
use crate::worker::Worker;

/// Replaces [`HEDGE_DELAY`] on a sticky route, where a request that moves loses its session.
const STICKY_HEDGE_DELAY: Duration = Duration::from_secs(2);

/// Backoff before all backends are tried again after none accepted the connection.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection that one request uses. It is closed on drop, unless it is released.
pub(crate) struct Checkout {
    pub(crate) backend: Selected,
    pub(crate) connection: Connection,
}

impl Checkout {
    /// Returns the connection to its pool.
    pub(crate) fn release(mut self, worker: &Worker, now: Instant) {
        self.connection.pacer.reset();
        self.backend.pools[worker.index].put(self.connection, now);
    }
}

/// The head of a response.
pub(crate) struct Forwarded {
    pub(crate) response: Response<Incoming>,
    /// The connection on which its body arrives.
    pub(crate) checkout: Checkout,
    /// The backend that was chosen for the request, even if the response comes from another version.
    pub(crate) chosen: Endpoint,
}

/// Returns a connection to a backend of `route`: one that has been idle for less than `idle_max`, or a new one. The
/// backend is `pinned`, unless that one fails.
pub(crate) async fn checkout(
    worker: &Worker,
    route: &ActiveRoute,
    pinned: Option<&Arc<Upstream>>,
    idle_max: Duration,
    now: Instant,
) -> Result<Checkout, Error> {
    let chosen = match pinned {
        Some(pinned) if is_usable(pinned) => Some(pinned.select()),
        Some(_) | None => choose(worker, route, &[], now),
    };
    let pooled = chosen
        .as_ref()
        .and_then(|backend| backend.pools[worker.index].take(idle_max, now));

    match (chosen, pooled) {
        (Some(backend), Some(connection)) => Ok(Checkout {
            backend,
            connection,
        }),
        // Boxed, so that this rare case does not enlarge the future of every request.
        (chosen, _) => Box::pin(connect(worker, route, chosen, Vec::new(), idle_max)).await,
    }
}

fn choose(
    worker: &Worker,
    route: &ActiveRoute,
    tried: &[Endpoint],
    now: Instant,
) -> Option<Selected> {
    let rng = &mut *worker.rng.lock();
    balancer::choose(&route.upstreams, tried, route.is_updating, rng, now)
}

/// Returns whether a request on a sticky route may stay with the backend that its cookie names.
fn is_usable(backend: &Upstream) -> bool {
    !backend.is_suspect() && backend.failure().is_none() && backend.role() != Role::Gated
}

/// Returns a connection for a request that has failed, to a backend that is not `avoided` if there is one. It is a new
/// connection, since pooled ones may go to the same dead node.
pub(crate) async fn reconnect(
    worker: &Worker,
    route: &ActiveRoute,
    avoided: Vec<Endpoint>,
) -> Result<Checkout, Error> {
    let has_other = route
        .upstreams
        .iter()
        .any(|upstream| !avoided.contains(&upstream.endpoint) && upstream.role() != Role::Gated);
    let tried = if has_other { avoided } else { Vec::new() };
    Box::pin(connect(worker, route, None, tried, Duration::ZERO)).await
}

/// Tries `first` and then the other backends, following table updates. The first attempt to succeed wins.
async fn connect(
    worker: &Worker,
    route: &ActiveRoute,
    mut first: Option<Selected>,
    mut tried: Vec<Endpoint>,
    idle_max: Duration,
) -> Result<Checkout, Error> {
    let mut timeout = ConnectTimeout::new(&worker.shared.limits, Instant::now());
    let hedge_delay = if route.config.sticky {
        STICKY_HEDGE_DELAY
    } else {
        HEDGE_DELAY
    };

    let mut tables = worker.shared.router.subscribe();
    let mut attempts = FuturesUnordered::new();
    // The backends whose attempts are still in flight.
    let mut pending = Vec::new();

    loop {
        let now = Instant::now();
        let route = tables
            .borrow_and_update()
            .refresh(route)
            .ok_or(Error::Unavailable)?;
        let deadline = timeout.renew(&route, now)?;
        let is_empty = route.upstreams.is_empty();

        // Each iteration starts one more attempt, while the earlier ones keep running.
        let chosen = first.take().or_else(|| choose(worker, &route, &tried, now));
        let newest = chosen.as_deref().map(Arc::clone);
        let wake = match chosen {
            Some(backend) => {
                tried.push(backend.endpoint);
                pending.push(backend.endpoint);
                attempts.push(attempt(worker, backend, idle_max));
                now + hedge_delay
            }
            // There is nothing to retry until a new table brings backends, which ends this wait early.
            None if is_empty => deadline,
            None => now + RETRY_DELAY,
        };

        tokio::select! {
            biased;
            Some((backend, result)) = attempts.next() => match result {
                Ok(connection) => return Ok(Checkout { backend, connection }),
                Err(error) => {
                    debug!(task = %backend.name, %error, "failed to connect to a backend");
                    backend.record_failure(Instant::now());
                    probe::start(worker, &route, &backend);
                    if error.kind() != io::ErrorKind::TimedOut {
                        timeout.refusal = Some(Error::of_connect(&error));
                    }
                    pending.retain(|endpoint| *endpoint != backend.endpoint);
                }
            },
            () = sleep_until(wake.min(deadline)) => match newest {
                Some(slow) => {
                    debug!(task = %slow.name, "a backend is slow to accept a connection");
                    slow.record_failure(Instant::now());
                    probe::start(worker, &route, &slow);
                }
                // Every backend has been tried, so those that failed become eligible again.
                None => tried.clone_from(&pending),
            },
            _ = tables.changed(), if is_empty => {}
        }
    }
}

/// Decides how long a request waits for a connection, and with which error it fails.
struct ConnectTimeout<'a> {
    limits: &'a Limits,
    started: Instant,
    deadline: Instant,
    /// Whether the route expected backends when it was last checked.
    was_expecting: bool,
    /// The last failure other than a timeout, which tells the client more than a timeout would.
    refusal: Option<Error>,
}

impl<'a> ConnectTimeout<'a> {
    fn new(limits: &'a Limits, started: Instant) -> Self {
        Self {
            limits,
            started,
            deadline: started + limits.connect_timeout,
            was_expecting: false,
            refusal: None,
        }
    }

    /// Returns the deadline for the current state of the route, or an error if the request must give up.
    fn renew(&mut self, route: &ActiveRoute, now: Instant) -> Result<Instant, Error> {
        // The deadline is extended while backends are expected, and once more after that, so that an awaited backend
        // has the whole timeout to start listening.
        let is_expecting = route.config.expects_backends;
        if self.was_expecting || is_expecting {
            let latest = self.started + self.limits.queue_timeout;
            self.deadline = (now + self.limits.connect_timeout).min(latest);
        }
        self.was_expecting = is_expecting;

        let is_expired = self.deadline <= now;
        if route.upstreams.is_empty() && (!is_expecting || is_expired) {
            return Err(Error::Unavailable);
        }
        if is_expired {
            debug!(service = %route.config.service, "no backend accepted a connection in time");
            return Err(self.refusal.unwrap_or(Error::ConnectionTimeout));
        }
        Ok(self.deadline)
    }
}

/// Takes an idle connection to one backend, or opens one.
pub(crate) async fn attempt(
    worker: &Worker,
    backend: Selected,
    idle_max: Duration,
) -> (Selected, io::Result<Connection>) {
    let result = match backend.pools[worker.index].take(idle_max, Instant::now()) {
        Some(pooled) => Ok(pooled),
        None => worker.shared.connect(&backend).await,
    };
    (backend, result)
}

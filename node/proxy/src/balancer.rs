//! Tracks the load, latency and failures of backends, by which [`shoal_balancer`] chooses one for each request. Most of
//! this state is in atomics, since all threads read it for every request.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use hyper::StatusCode;
use parking_lot::Mutex;
use rand::Rng;
use rustls::pki_types::ServerName;
use shoal_balancer::{Candidate, Role, Rollout, Scrutiny, Tier, ejection_time};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::budget::Share;
use crate::clock::AtomicInstant;
use crate::error::Error;
use crate::latency::Latency;
use crate::pool::Pool;
use crate::responses::Responses;
use crate::table::{Backend, Endpoint, Protocol};

/// What the connections in one pool have in common.
pub(crate) type UpstreamKey = (Endpoint, Protocol, Option<ServerName<'static>>);

/// The state of a backend. It is shared by all routes that have the backend, and survives table updates.
pub(crate) struct Upstream {
    pub(crate) endpoint: Endpoint,
    pub(crate) protocol: Protocol,
    pub(crate) name: String,
    pub(crate) is_local: bool,
    /// One for each worker.
    pub(crate) pools: Box<[Arc<Pool>]>,
    /// Notified after each table update that leaves the backend suspect.
    pub(crate) suspected: Notify,
    /// The name for SNI, if the backend speaks TLS.
    pub(crate) server_name: Option<ServerName<'static>>,
    /// Its service's share of the buffer budget.
    pub(crate) buffers: Arc<Share>,
    /// Cancelled when the backend leaves the table.
    pub(crate) retired: CancellationToken,
    /// Cancelled if the backend leaves the table because its node restarts.
    pub(crate) interrupted: CancellationToken,
    pub(crate) responses: Responses,
    rollout: Mutex<Rollout>,
    /// True while its role is [`Role::Serving`], so that requests can check this without a lock.
    is_serving: AtomicBool,
    /// False from an unanswered request until the next response.
    has_answered: AtomicBool,
    probing: Mutex<Probing>,
    is_suspect: AtomicBool,
    /// True if the backend has left the table because it was told to stop.
    is_stopping: AtomicBool,
    requests: AtomicU32,
    latency: Mutex<Latency>,
    /// The round-trip time to its node, in microseconds.
    distance_us: AtomicU64,
    ejections: AtomicU32,
    ejected_until: AtomicInstant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Probing {
    Off,
    Begun,
    /// Probes have been failing since this time, the last one with this error.
    Failing(Instant, Error),
}

impl Upstream {
    pub(crate) fn new(
        backend: &Backend,
        protocol: Protocol,
        server_name: Option<ServerName<'static>>,
        buffers: Arc<Share>,
        workers: usize,
        now: Instant,
    ) -> Self {
        Self {
            endpoint: backend.endpoint,
            protocol,
            name: backend.name.clone(),
            is_local: backend.local,
            pools: (0..workers).map(|_| Arc::default()).collect(),
            suspected: Notify::new(),
            server_name,
            buffers,
            retired: CancellationToken::new(),
            interrupted: CancellationToken::new(),
            responses: Responses::new(now),
            rollout: Mutex::new(backend.rollout),
            is_serving: AtomicBool::new(backend.rollout.role == Role::Serving),
            has_answered: AtomicBool::new(true),
            probing: Mutex::new(Probing::Off),
            is_suspect: AtomicBool::new(backend.suspect),
            is_stopping: AtomicBool::new(false),
            requests: AtomicU32::new(0),
            latency: Mutex::new(Latency::new(now)),
            distance_us: AtomicU64::new(0),
            ejections: AtomicU32::new(0),
            ejected_until: AtomicInstant::new(now),
        }
    }

    pub(crate) fn key(&self) -> UpstreamKey {
        (self.endpoint, self.protocol, self.server_name.clone())
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Relaxed)
    }

    pub(crate) fn set_suspect(&self, is_suspect: bool) {
        self.is_suspect.store(is_suspect, Relaxed);
    }

    pub(crate) fn record_stop(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    /// Returns true if the backend has left the table because it was told to stop, or its node restarts.
    pub(crate) fn is_stopped_on_purpose(&self) -> bool {
        self.is_stopping.load(Relaxed) || self.interrupted.is_cancelled()
    }

    pub(crate) fn rollout(&self) -> Rollout {
        *self.rollout.lock()
    }

    pub(crate) fn set_rollout(&self, rollout: Rollout) {
        *self.rollout.lock() = rollout;
        self.is_serving
            .store(rollout.role == Role::Serving, Relaxed);
    }

    pub(crate) fn role(&self) -> Role {
        if self.is_serving.load(Relaxed) {
            return Role::Serving;
        }
        self.rollout().role
    }

    /// Returns true for a new task of a guarded update.
    pub(crate) fn is_canary(&self) -> bool {
        self.rollout().scrutiny != Scrutiny::None
    }

    /// Records that the backend accepted a connection, which clears its failures.
    pub(crate) fn record_success(&self, now: Instant) {
        if self.ejections.swap(0, Relaxed) > 0 {
            self.ejected_until.set(now);
        }
    }

    /// Ejects the backend because connecting failed or is slow. Failures during an ejection do not extend it.
    pub(crate) fn record_failure(&self, now: Instant) {
        if now < self.ejected_until.get() {
            return;
        }

        let earlier_ejections = self.ejections.fetch_add(1, Relaxed);
        let duration = ejection_time(earlier_ejections);
        self.ejected_until.set(now + duration);
        debug!(task = %self.name, ?duration, "avoiding a backend after a failed or slow connect");
    }

    pub(crate) fn record_answer(&self) {
        // The flag is nearly always set. Reading it first avoids writing to a cache line that all threads share.
        if !self.has_answered() {
            self.has_answered.store(true, Relaxed);
        }
    }

    pub(crate) fn has_answered(&self) -> bool {
        self.has_answered.load(Relaxed)
    }

    /// Records an unanswered request. Returns false if the backend is already being probed.
    pub(crate) fn begin_probing(&self) -> bool {
        let mut probing = self.probing.lock();
        self.has_answered.store(false, Relaxed);
        if *probing != Probing::Off {
            return false;
        }
        *probing = Probing::Begun;
        true
    }

    /// Ejects the backend until it responds. Returns true for the first failure.
    pub(crate) fn record_failed_probe(&self, error: Error, now: Instant) -> bool {
        let mut probing = self.probing.lock();
        if let Probing::Failing(_, last) = &mut *probing {
            *last = error;
            return false;
        }
        *probing = Probing::Failing(now, error);
        true
    }

    pub(crate) fn end_probing(&self) {
        let mut probing = self.probing.lock();
        self.record_answer();
        *probing = Probing::Off;
    }

    /// Returns the time since which the backend has failed its probes, and the last error; `None` if it responds.
    pub(crate) fn failure(&self) -> Option<(Instant, Error)> {
        // Any response ends the failure at once. The check also keeps the lock off the path of ordinary requests.
        if self.has_answered() {
            return None;
        }
        match *self.probing.lock() {
            Probing::Failing(since, error) => Some((since, error)),
            Probing::Off | Probing::Begun => None,
        }
    }

    /// Counts a request towards the backend's load.
    pub(crate) fn select(self: &Arc<Self>) -> Selected {
        self.requests.fetch_add(1, Relaxed);
        Selected(self.clone())
    }

    pub(crate) fn set_distance(&self, distance: Duration) {
        let micros = distance.as_micros().try_into().unwrap_or(u64::MAX);
        self.distance_us.store(micros, Relaxed);
    }

    /// Starts measuring the time until the response head arrives.
    pub(crate) fn start_stopwatch(self: &Arc<Self>, now: Instant) -> Stopwatch {
        self.latency.lock().begin_request(now);
        Stopwatch {
            backend: self.clone(),
            sent: now,
            is_served: false,
        }
    }

    /// Returns the properties by which [`shoal_balancer`] compares this backend with others.
    fn candidate(&self, is_updating: bool, now: Instant) -> Candidate {
        Candidate {
            tier: self.tier(now),
            load: self.requests.load(Relaxed),
            is_local: self.is_local,
            distance: Duration::from_micros(self.distance_us.load(Relaxed)),
            latency: if is_updating {
                None
            } else {
                self.latency.lock().estimate(now)
            },
        }
    }

    fn tier(&self, now: Instant) -> Tier {
        // A backend in reserve ranks like an ejected one: it is a fallback for when no healthy backend is left.
        let is_in_reserve = self.role() == Role::Reserve;
        let is_ejected =
            now < self.ejected_until.get() || self.failure().is_some() || is_in_reserve;
        Tier::new(self.is_suspect(), is_ejected)
    }
}

/// A backend that was chosen for a request. The request counts towards its load until this is dropped.
pub(crate) struct Selected(Arc<Upstream>);

impl Deref for Selected {
    type Target = Arc<Upstream>;

    fn deref(&self) -> &Arc<Upstream> {
        &self.0
    }
}

impl Drop for Selected {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// Measures the latency of one request. The measurement ends on drop.
pub(crate) struct Stopwatch {
    backend: Arc<Upstream>,
    sent: Instant,
    is_served: bool,
}

impl Stopwatch {
    pub(crate) fn stop(mut self, status: StatusCode) {
        self.is_served = !status.is_server_error();
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let mut latency = self.backend.latency.lock();
        latency.end_request(self.sent, self.is_served, Instant::now());
    }
}

/// Chooses a backend that is neither in `tried` nor gated. During an update only the load counts, so that a new version
/// gets enough requests to be judged, even if it is slow or distant.
pub(crate) fn choose(
    all: &[Arc<Upstream>],
    tried: &[Endpoint],
    is_updating: bool,
    rng: &mut impl Rng,
    now: Instant,
) -> Option<Selected> {
    let describe = |upstream: &Arc<Upstream>| {
        if tried.contains(&upstream.endpoint) || upstream.role() == Role::Gated {
            return None;
        }
        Some(upstream.candidate(is_updating, now))
    };
    shoal_balancer::choose(all, describe, rng).map(Upstream::select)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Budget;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    fn upstreams(now: Instant) -> [Arc<Upstream>; 3] {
        [0, 1, 2].map(|task| {
            let endpoint = Endpoint {
                node: task,
                task,
                address: ([192, 0, 2, 1], 80).into(),
            };
            let backend = Backend {
                endpoint,
                name: "web".into(),
                local: false,
                suspect: false,
                rollout: Rollout::default(),
            };
            Arc::new(Upstream::new(
                &backend,
                Protocol::Http1,
                None,
                Budget::new(0, 1).share(),
                1,
                now,
            ))
        })
    }

    #[test]
    fn healthy_backends_come_before_ejected_and_suspect_ones() {
        let now = Instant::now();
        let all = upstreams(now);
        all[0].set_suspect(true);
        all[1].record_failure(now);
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut tried = Vec::new();
            while let Some(selected) = choose(&all, &tried, false, &mut rng, now) {
                tried.push(selected.endpoint);
            }
            assert_eq!(
                tried
                    .iter()
                    .map(|endpoint| endpoint.task)
                    .collect::<Vec<_>>(),
                [2, 1, 0]
            );
        }
    }

    #[test]
    fn requests_in_flight_are_spread_evenly() {
        let now = Instant::now();
        let all = upstreams(now);
        let mut rng = SmallRng::seed_from_u64(1);
        let held: Vec<_> = (0..3000)
            .map(|_| choose(&all, &[], false, &mut rng, now))
            .collect();
        assert!(
            all.iter()
                .all(|upstream| upstream.requests.load(Relaxed).abs_diff(1000) < 6)
        );
        drop(held);
        assert!(
            all.iter()
                .all(|upstream| upstream.requests.load(Relaxed) == 0)
        );
    }

    #[test]
    fn distant_backends_get_requests_only_during_an_update() {
        let now = Instant::now();
        let all = upstreams(now);
        for far in &all[1..] {
            far.set_distance(Duration::from_millis(100));
        }

        let mut rng = SmallRng::seed_from_u64(1);
        for (is_updating, want) in [(false, 1), (true, 3)] {
            let chosen = (0..100).map(|_| {
                choose(&all, &[], is_updating, &mut rng, now)
                    .unwrap()
                    .endpoint
            });
            assert_eq!(std::collections::BTreeSet::from_iter(chosen).len(), want);
        }
    }

    #[test]
    fn ejections_double_up_to_a_limit_until_a_success() {
        let mut now = Instant::now();
        let [upstream, ..] = upstreams(now);
        for seconds in [1, 2, 4, 8, 10, 10] {
            upstream.record_failure(now);
            upstream.record_failure(now);
            now += Duration::from_secs(seconds);
            assert_eq!(upstream.ejected_until.get(), now);
        }
        upstream.record_failure(now);
        upstream.record_success(now);
        assert_eq!(upstream.tier(now), Tier::Healthy);
    }
}

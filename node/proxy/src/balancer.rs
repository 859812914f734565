//! Chooses the backend for each request (power of two choices), and ejects backends that fail.
//!
//! The rules are those of published ports, but the load is counted in requests, and in atomics, since all threads
//! choose for every request.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use rand::{Rng, RngExt};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::clock::AtomicInstant;
use crate::pool::Pool;
use crate::table::{Backend, Endpoint, Protocol};

/// Time for which a backend is ejected after its first failure; each further failure doubles it.
const EJECTION_MIN: Duration = Duration::from_secs(1);

/// Upper bound on the time for which a backend is ejected.
const EJECTION_MAX: Duration = Duration::from_secs(10);

/// The state of a backend. It is shared by all routes that have the backend, and outlives changes of the table.
pub(crate) struct Upstream {
    pub(crate) endpoint: Endpoint,
    pub(crate) protocol: Protocol,
    pub(crate) name: Arc<str>,
    pub(crate) is_local: bool,
    /// One for each worker.
    pub(crate) pools: Box<[Arc<Pool>]>,
    /// Notified after each change of the table that leaves the backend suspect.
    pub(crate) suspected: Notify,
    is_suspect: AtomicBool,
    requests: AtomicU32,
    ejections: AtomicU32,
    ejected_until: AtomicInstant,
}

impl Upstream {
    pub(crate) fn new(backend: &Backend, protocol: Protocol, workers: usize, now: Instant) -> Self {
        Self {
            endpoint: backend.endpoint,
            protocol,
            name: backend.name.clone(),
            is_local: backend.local,
            pools: (0..workers).map(|_| Arc::default()).collect(),
            suspected: Notify::new(),
            is_suspect: AtomicBool::new(backend.suspect),
            requests: AtomicU32::new(0),
            ejections: AtomicU32::new(0),
            ejected_until: AtomicInstant::new(now),
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Relaxed)
    }

    pub(crate) fn set_suspect(&self, is_suspect: bool) {
        self.is_suspect.store(is_suspect, Relaxed);
    }

    /// Records that the backend accepted a connection, which clears its failures.
    pub(crate) fn record_success(&self, now: Instant) {
        if self.ejections.swap(0, Relaxed) > 0 {
            self.ejected_until.set(now);
        }
    }

    /// Ejects the backend because connecting failed or is slow. Failures during an ejection do not extend it.
    pub(crate) fn record_failure(&self, now: Instant) {
        if self.ejected_until.get() <= now {
            let factor = 2u32.saturating_pow(self.ejections.fetch_add(1, Relaxed));
            self.ejected_until
                .set(now + (EJECTION_MIN * factor).min(EJECTION_MAX));
        }
    }

    fn tier(&self, now: Instant) -> Tier {
        Tier {
            is_suspect: self.is_suspect(),
            is_ejected: now < self.ejected_until.get(),
        }
    }
}

/// The preference class of a backend; lower classes are used first, and the default is the lowest.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    is_suspect: bool,
    is_ejected: bool,
}

/// A backend that was chosen for a request, which counts as its load until this is dropped.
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

/// Draws two of the most usable backends that are not in `tried`, and takes the less loaded, or else the local one.
pub(crate) fn choose(
    all: &[Arc<Upstream>],
    tried: &[Endpoint],
    rng: &mut impl Rng,
    now: Instant,
) -> Option<Selected> {
    let mut pair = draw_two(all, rng)?;
    // The list is only scanned while some backend is failing.
    if !tried.is_empty()
        || pair
            .iter()
            .any(|upstream| upstream.tier(now) != Tier::default())
    {
        let untried = all
            .iter()
            .filter(|upstream| !tried.contains(&upstream.endpoint));
        let mut usable: Vec<_> = untried
            .map(|upstream| (upstream.tier(now), upstream))
            .collect();
        let best = usable.iter().map(|(tier, _)| *tier).min()?;
        usable.retain(|(tier, _)| *tier == best);
        pair = draw_two(&usable, rng)?.map(|(_, upstream)| *upstream);
    }
    let chosen = pair
        .into_iter()
        .min_by_key(|upstream| (upstream.requests.load(Relaxed), !upstream.is_local))?;
    chosen.requests.fetch_add(1, Relaxed);
    Some(Selected(chosen.clone()))
}

fn draw_two<'a, T>(items: &'a [T], rng: &mut impl Rng) -> Option<[&'a T; 2]> {
    (!items.is_empty()).then(|| std::array::from_fn(|_| &items[rng.random_range(0..items.len())]))
}

#[cfg(test)]
mod tests {
    use super::*;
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
            };
            Arc::new(Upstream::new(&backend, Protocol::Http1, 1, now))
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
            while let Some(selected) = choose(&all, &tried, &mut rng, now) {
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
            .map(|_| choose(&all, &[], &mut rng, now))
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
        assert!(!upstream.tier(now).is_ejected);
    }
}

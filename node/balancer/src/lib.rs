//! The policy by which published ports and HTTP routes choose a backend (power of two choices), and eject one that
//! fails. Backends are weighted by load, latency and distance.
//!
//! The policy keeps no state: a port counts connections under a lock, and the proxy counts requests in atomics.
//!
//! [`judge`] decides whether a new version may keep its visitors. It is here so that the simulator can run it too.

#![forbid(unsafe_code)]

use std::time::Duration;

use rand::{Rng, RngExt};

pub use self::client::client_key;
pub use self::rollout::{Role, Rollout, Scrutiny};

mod client;
pub mod judge;
mod rollout;

/// Time after which a connection attempt counts as failed. The attempt continues while the next backend is tried.
pub const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Time for which a backend is ejected after its first failure; each further failure doubles it.
pub const EJECTION_MIN: Duration = Duration::from_secs(1);

/// Upper bound on the time for which a backend is ejected.
pub const EJECTION_MAX: Duration = Duration::from_secs(10);

/// The probability that a local backend wins against a remote one with the same load. If it always won, an idle service
/// with two replicas would use only one.
const LOCAL_PREFERENCE: f64 = 0.75;

/// Latencies and round trips up to this count as equal, so that all replicas on a LAN get requests.
const NEGLIGIBLE: Duration = Duration::from_millis(20);

/// The preference class of a backend. Lower classes are used first, so ejections never leave a service without
/// backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    Healthy,
    Ejected,
    /// Its node may be dead.
    Suspect,
    SuspectAndEjected,
}

impl Tier {
    pub fn new(is_suspect: bool, is_ejected: bool) -> Self {
        match (is_suspect, is_ejected) {
            (false, false) => Self::Healthy,
            (false, true) => Self::Ejected,
            (true, false) => Self::Suspect,
            (true, true) => Self::SuspectAndEjected,
        }
    }
}

/// The properties by which a backend is chosen.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    pub tier: Tier,
    /// Its open connections, or its requests in flight.
    pub load: u32,
    pub is_local: bool,
    /// The round-trip time to its node; zero if unknown.
    pub distance: Duration,
    /// Its current response time. `None` if there is no meaningful estimate, in which case only the load counts.
    pub latency: Option<Duration>,
}

/// Draws two different backends of the best tier, and returns the better one.
///
/// A backend that hangs has the highest load, and so receives nothing. A distant backend is returned only if it would
/// save time over a nearer one. `describe` returns `None` for a backend that must not be chosen.
pub fn choose<'a, T>(
    backends: &'a [T],
    describe: impl Fn(&T) -> Option<Candidate>,
    rng: &mut impl Rng,
) -> Option<&'a T> {
    let described = |backend| Some((backend, describe(backend)?));

    // The list is only scanned while some backend is failing or distant.
    let mut winner = None;
    if let [Some(first), Some(second)] = draw_two(backends, rng)?.map(described)
        && [first.1.tier, second.1.tier] == [Tier::Healthy; 2]
    {
        let (backend, candidate) = better([first, second], rng);
        if candidate.distance <= NEGLIGIBLE {
            return Some(backend);
        }
        winner = Some((backend, candidate));
    }

    let mut usable: Vec<_> = backends.iter().filter_map(described).collect();
    let best = usable.iter().map(|(_, candidate)| candidate.tier).min()?;
    usable.retain(|(_, candidate)| candidate.tier == best);
    let (backend, candidate) = winner.or_else(|| better_of_two(&usable, rng))?;

    let nearest = usable.iter().map(|(_, other)| other.distance).min()?;
    if candidate.distance <= nearest + NEGLIGIBLE {
        return Some(backend);
    }

    usable.retain(|(_, other)| other.distance <= nearest + NEGLIGIBLE);
    let (near_backend, near) = better_of_two(&usable, rng)?;
    if is_worth_the_distance(&candidate, &near) {
        Some(backend)
    } else {
        Some(near_backend)
    }
}

/// Returns true if a request would wait longer in the queue of `near` than it takes to reach `far`.
///
/// The latency of `far` is unreliable, as it has had few requests or none. This therefore assumes that both are equally
/// fast, and that the latency of `near` is proportional to its load.
fn is_worth_the_distance(far: &Candidate, near: &Candidate) -> bool {
    let Some(latency) = near.latency else {
        return true;
    };

    let per_request = latency / near.load.saturating_add(1);
    let saved = per_request.saturating_mul(near.load.saturating_sub(far.load));
    saved > far.distance.saturating_sub(near.distance)
}

/// Returns the duration of an ejection that follows `earlier` ejections without a success in between.
pub fn ejection_time(earlier: u32) -> Duration {
    EJECTION_MIN
        .saturating_mul(2u32.saturating_pow(earlier))
        .min(EJECTION_MAX)
}

/// Draws two items without replacement. Returns the same item twice if there is only one.
fn draw_two<'a, T>(items: &'a [T], rng: &mut impl Rng) -> Option<[&'a T; 2]> {
    if items.len() < 2 {
        return items.first().map(|only| [only; 2]);
    }

    let first = rng.random_range(0..items.len());
    let second = (first + rng.random_range(1..items.len())) % items.len();
    Some([&items[first], &items[second]])
}

fn better_of_two<T: Copy>(
    backends: &[(T, Candidate)],
    rng: &mut impl Rng,
) -> Option<(T, Candidate)> {
    let pair = draw_two(backends, rng)?.map(|drawn| *drawn);
    Some(better(pair, rng))
}

/// Returns the backend with the lower product of latency and load, as linkerd does.
fn better<T>([first, second]: [(T, Candidate); 2], rng: &mut impl Rng) -> (T, Candidate) {
    let (a, b) = (&first.1, &second.1);
    let order = match (a.latency, b.latency) {
        (Some(latency_a), Some(latency_b)) => cost(latency_a, a.load).cmp(&cost(latency_b, b.load)),
        _ => a.load.cmp(&b.load),
    };

    let first_wins = if order.is_eq() && a.is_local != b.is_local {
        a.is_local == rng.random_bool(LOCAL_PREFERENCE)
    } else {
        order.is_le()
    };
    if first_wins { first } else { second }
}

fn cost(latency: Duration, load: u32) -> Duration {
    latency
        .max(NEGLIGIBLE)
        .saturating_mul(load.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    /// A backend's distance in milliseconds, its latency in milliseconds, and its load.
    type Row = (u64, Option<u64>, u32);

    /// Returns how often each backend is chosen in 1,000 draws.
    fn shares(rows: &[Row]) -> Vec<usize> {
        let mut rng = StdRng::seed_from_u64(1);
        let numbered = Vec::from_iter(rows.iter().enumerate());
        let describe = |&(_, &(distance, latency, load)): &(usize, &Row)| {
            Some(Candidate {
                tier: Tier::Healthy,
                load,
                is_local: distance == 0,
                distance: Duration::from_millis(distance),
                latency: latency.map(Duration::from_millis),
            })
        };

        let mut counts = vec![0; rows.len()];
        for _ in 0..1000 {
            counts[choose(&numbered, describe, &mut rng).unwrap().0] += 1;
        }
        counts
    }

    #[test]
    fn the_backend_with_the_highest_load_gets_nothing() {
        assert_eq!(shares(&[(0, None, 1), (1, Some(500), 0)]), [0, 1000]);
        assert_eq!(
            shares(&[(1, Some(1), 0), (0, Some(1), 1), (1, Some(1), 0)])[1],
            0
        );
    }

    #[test]
    fn all_replicas_on_a_lan_get_requests_unless_one_is_slow() {
        let counts = shares(&[(0, Some(1), 0), (1, Some(4), 0), (9, Some(15), 0)]);
        assert!(counts.iter().all(|count| *count > 200), "{counts:?}");

        assert_eq!(shares(&[(0, Some(300), 0), (1, Some(5), 3)]), [0, 1000]);
        assert_eq!(shares(&[(0, Some(300), 0), (1, Some(5), 30)]), [1000, 0]);
    }

    #[test]
    fn distant_replicas_get_requests_only_if_the_near_one_has_a_queue_or_fails() {
        let far = (100, Some(0), 0);
        for (near, is_enough) in [
            ((0, Some(2), 0), true),
            ((30, Some(35), 0), true),
            ((0, Some(500), 0), true),
            ((0, Some(2), 1000), true),
            ((0, Some(150), 1), true),
            ((0, Some(150), 8), false),
            ((0, None, 1), false),
            ((0, None, 0), false),
        ] {
            let counts = shares(&[near, far, far]);
            assert_eq!(counts[0] == 1000, is_enough, "{near:?}: {counts:?}");
        }
    }
}

//! The policy by which published ports and HTTP routes choose a backend (power of two choices), and eject one that
//! fails. It has no state: a port counts connections under a lock, and the proxy counts requests in atomics.

#![forbid(unsafe_code)]

use std::time::Duration;

use rand::{Rng, RngExt};

pub use self::client::client_key;
pub use self::rollout::{Role, Rollout, Scrutiny};

mod client;
mod rollout;

/// Time after which an attempt to connect counts as failed. It continues while the next backend is tried.
pub const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Time for which a backend is ejected after its first failure; each further failure doubles it.
pub const EJECTION_MIN: Duration = Duration::from_secs(1);

/// Upper bound on the time for which a backend is ejected.
pub const EJECTION_MAX: Duration = Duration::from_secs(10);

/// The chance that a local backend wins against a remote one with the same load. If it always won, an idle service
/// with two replicas would use only one.
const LOCAL_PREFERENCE: f64 = 0.75;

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

/// What the choice knows of a backend.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    pub tier: Tier,
    /// Its open connections, or its requests in flight.
    pub load: u32,
    pub is_local: bool,
}

/// Draws two different backends of the best tier, and returns the less loaded. So the one with the highest load, as one
/// that hangs, gets nothing. `describe` returns `None` for a backend that must not be chosen.
pub fn choose<'a, T>(
    backends: &'a [T],
    describe: impl Fn(&T) -> Option<Candidate>,
    rng: &mut impl Rng,
) -> Option<&'a T> {
    let described = |backend| Some((backend, describe(backend)?));

    // The list is only scanned while some backend is failing.
    if let [Some(first), Some(second)] = draw_two(backends, rng)?.map(described)
        && [first.1.tier, second.1.tier] == [Tier::Healthy; 2]
    {
        return Some(better([first, second], rng));
    }

    let mut usable: Vec<_> = backends.iter().filter_map(described).collect();
    let best = usable.iter().map(|(_, candidate)| candidate.tier).min()?;
    usable.retain(|(_, candidate)| candidate.tier == best);
    let pair = draw_two(&usable, rng)?.map(|drawn| *drawn);
    Some(better(pair, rng))
}

/// Returns the length of an ejection that follows so many others without a success between them.
pub fn ejection_time(earlier: u32) -> Duration {
    EJECTION_MIN
        .saturating_mul(2u32.saturating_pow(earlier))
        .min(EJECTION_MAX)
}

/// Draws without replacement, unless there is only one item.
fn draw_two<'a, T>(items: &'a [T], rng: &mut impl Rng) -> Option<[&'a T; 2]> {
    if items.len() < 2 {
        return items.first().map(|only| [only; 2]);
    }

    let first = rng.random_range(0..items.len());
    let second = (first + rng.random_range(1..items.len())) % items.len();
    Some([&items[first], &items[second]])
}

fn better<T>([(first, a), (second, b)]: [(T, Candidate); 2], rng: &mut impl Rng) -> T {
    let takes_first = if a.load == b.load && a.is_local != b.is_local {
        a.is_local == rng.random_bool(LOCAL_PREFERENCE)
    } else {
        a.load <= b.load
    };
    if takes_first { first } else { second }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn the_backend_with_the_highest_load_gets_nothing() {
        let mut rng = StdRng::seed_from_u64(1);
        let describe = |&load: &u32| {
            Some(Candidate {
                tier: Tier::Healthy,
                load,
                is_local: load == 1,
            })
        };

        for loads in [&[1, 0][..], &[0, 1, 0]] {
            for _ in 0..1000 {
                assert_eq!(choose(loads, describe, &mut rng), Some(&0));
            }
        }
    }
}

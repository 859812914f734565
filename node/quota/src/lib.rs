//! Quotas for a limited resource: a total, and a share for each source, so that no source can starve the others.
//!
//! Callers choose what a source is: a local user, an address, another node, an image registry. They also have to
//! release what they acquire; shells do that with the permits of `shoal-semaphore`.

#![warn(missing_docs)]

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_protocol::NodeId;

/// A consumer of a limited resource.
pub trait Source: Ord + Clone {
    /// Returns true for a local user. A part of the total is reserved for these.
    fn is_local(&self) -> bool {
        false
    }
}

/// A client. Callers pass one address for a whole IPv6 /64 network.
impl Source for IpAddr {}
/// A published port.
impl Source for u16 {}
impl Source for NodeId {}
/// An image registry.
impl Source for String {}

/// The limits of one resource, such as connections, requests or bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Limit for all sources together.
    pub total: usize,
    /// Limit for one source.
    pub per_source: usize,
    /// The part of the total that is reserved for local users. One local user may use the total minus this amount.
    pub local_reserve: usize,
}

impl Limits {
    /// Returns limits without a reserve for local users.
    pub const fn new(total: usize, per_source: usize) -> Self {
        Self {
            total,
            per_source,
            local_reserve: 0,
        }
    }

    fn share(&self, source: &impl Source) -> usize {
        if source.is_local() {
            self.total - self.local_reserve
        } else {
            self.per_source
        }
    }
}

/// The usage of one limited resource, by source.
#[derive(Debug, Clone)]
pub struct Quota<S> {
    limits: Limits,
    used: BTreeMap<S, usize>,
    /// The sum of `used`, and the part of it that remote sources use.
    total: usize,
    remote_total: usize,
}

impl<S: Source> Quota<S> {
    /// Returns an unused quota.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            used: BTreeMap::new(),
            total: 0,
            remote_total: 0,
        }
    }

    /// Returns the usage of all sources together.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns whether a source uses anything.
    pub fn is_used_by(&self, source: &S) -> bool {
        self.used.contains_key(source)
    }

    /// Acquires an amount for a source. Returns false, and acquires nothing, if that would exceed a limit.
    pub fn try_acquire(&mut self, source: &S, amount: usize) -> bool {
        let Limits {
            total,
            local_reserve,
            ..
        } = self.limits;
        let is_available = self.total + amount <= total
            && (source.is_local() || self.remote_total + amount <= total - local_reserve);
        if !is_available || self.exceeds(source, amount) {
            return false;
        }

        self.force_acquire(source, amount);
        true
    }

    /// Acquires an amount without checking the limits, for callers that enforce them by eviction.
    pub fn force_acquire(&mut self, source: &S, amount: usize) {
        *self.used.entry(source.clone()).or_default() += amount;
        self.total += amount;
        if !source.is_local() {
            self.remote_total += amount;
        }
    }

    /// Releases an amount that a source had acquired.
    pub fn release(&mut self, source: &S, amount: usize) {
        let Some(used) = self.used.get_mut(source) else {
            return;
        };

        let amount = amount.min(*used);
        *used -= amount;
        if *used == 0 {
            self.used.remove(source);
        }

        self.total -= amount;
        if !source.is_local() {
            self.remote_total -= amount;
        }
    }

    /// Returns whether a source would exceed its share if it acquired `more`.
    pub fn exceeds(&self, source: &S, more: usize) -> bool {
        self.used.get(source).copied().unwrap_or(0) + more > self.limits.share(source)
    }

    /// Returns a source that has more than its share, if there is one.
    pub fn source_over_share(&self) -> Option<&S> {
        self.used
            .iter()
            .find(|(source, used)| **used > self.limits.share(*source))
            .map(|(source, _)| source)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Users below 10 are local.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    struct User(u8);

    impl Source for User {
        fn is_local(&self) -> bool {
            self.0 < 10
        }
    }

    /// Takes one at a time until nothing is left for the user.
    fn take_all(quota: &mut Quota<User>, user: u8) -> usize {
        (0..1000)
            .take_while(|_| quota.try_acquire(&User(user), 1))
            .count()
    }

    #[test]
    fn one_source_cannot_starve_the_others() {
        let limits = Limits {
            total: 100,
            per_source: 25,
            local_reserve: 10,
        };
        for (name, users, want) in [
            ("one stranger", &[11, 12, 1][..], &[25, 25, 50][..]),
            (
                "all strangers",
                &[11, 12, 13, 14, 15, 1],
                &[25, 25, 25, 15, 0, 10],
            ),
            ("one of the machine's users", &[1, 2, 11], &[90, 10, 0]),
            ("the same one again", &[11, 11], &[25, 0]),
        ] {
            let mut quota = Quota::new(limits);
            let got: Vec<usize> = users
                .iter()
                .map(|user| take_all(&mut quota, *user))
                .collect();
            assert_eq!(got, want, "{name}");
        }
    }

    #[test]
    fn acquiring_is_all_or_nothing() {
        let mut quota = Quota::new(Limits::new(100, 50));
        assert!(quota.try_acquire(&User(11), 30));
        assert!(!quota.try_acquire(&User(11), 21));
        assert!(quota.try_acquire(&User(11), 20));
        assert!(quota.try_acquire(&User(12), 50));
        assert!(!quota.try_acquire(&User(13), 1));
        quota.release(&User(11), 1);
        assert!(quota.try_acquire(&User(13), 1));
    }

    proptest! {
        #[test]
        fn sources_never_have_more_than_the_total(
            steps in prop::collection::vec((any::<bool>(), 0u8..20, 1usize..9), 0..200),
        ) {
            let limits = Limits { total: 40, per_source: 8, local_reserve: 5 };
            let mut quota = Quota::new(limits);
            let mut taken = Vec::new();
            for (takes, user, amount) in steps {
                if takes && quota.try_acquire(&User(user), amount) {
                    taken.push((User(user), amount));
                } else if !takes && !taken.is_empty() {
                    let (user, amount) = taken.swap_remove(usize::from(user) % taken.len());
                    quota.release(&user, amount);
                }
                let sum = |own: bool| {
                    taken.iter().filter(|(user, _)| own || !user.is_local()).map(|(_, amount)| amount).sum::<usize>()
                };
                prop_assert_eq!((quota.total, quota.remote_total), (sum(true), sum(false)));
                prop_assert!(quota.total <= limits.total && quota.remote_total <= limits.total - limits.local_reserve);
                prop_assert_eq!(quota.source_over_share(), None);
            }
            for (user, amount) in taken {
                quota.release(&user, amount);
            }
            prop_assert!(quota.used.is_empty() && quota.total == 0 && quota.remote_total == 0);
        }
    }
}

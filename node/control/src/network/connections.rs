//! Limits the TCP connections that a node forwards at the same time, and decides which one to evict for a new one.
//!
//! One [`ConnectionTable`] serves all published ports of a node, so that no single port or client can starve the
//! others. Nothing is reserved: shares only matter once the table is full. For each connection the table keeps a handle
//! with which the caller can close it and find out when its last byte was sent. The table knows nothing of sockets.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

pub use shoal_balancer::client_key;
use shoal_protocol::Time;
use shoal_quota::{Limits, Quota};

/// A client exceeds its share if it has more than 1/8 of all connections.
pub(crate) const CLIENT_SHARE: usize = 8;

/// A port exceeds its share if it has more than 1/2 of all connections.
const PORT_SHARE: usize = 2;

/// Idle time after which a connection may be evicted for any other.
pub const EVICTABLE_IDLE_MIN: Duration = Duration::from_secs(10);

/// Upper bound on the eviction candidates that are cached, since choosing them scans all connections.
const CANDIDATES_MAX: usize = 64;

/// Age at which the list of candidates is chosen again.
const CANDIDATES_AGE_MAX: Duration = Duration::from_secs(1);

/// The ID of a connection, unique within one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// The connections that a node forwards. `T` is the handle with which the caller closes one.
#[derive(Debug)]
pub struct ConnectionTable<T> {
    open: BTreeMap<ConnectionId, Connection<T>>,
    port_quota: Quota<u16>,
    client_quota: Quota<IpAddr>,
    max: usize,
    next: u64,
    /// Eviction candidates in order, and the time at which they were chosen. Some may have ended since.
    candidates: (VecDeque<ConnectionId>, Time),
}

#[derive(Debug)]
struct Connection<T> {
    port: u16,
    client: IpAddr,
    handle: T,
}

/// The shares that a connection's client and port exceed. The order of the fields matters: in comparisons, a client's
/// excess outweighs a port's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Excess {
    client: bool,
    port: bool,
}

/// The error for a full table in which no connection may be evicted for the new one.
#[derive(Debug, PartialEq, Eq)]
pub struct Full;

impl<T> ConnectionTable<T> {
    /// Returns a table for at most `max` connections; 0 counts as 1.
    pub fn new(max: usize) -> Self {
        let max = max.max(1);
        Self {
            open: BTreeMap::new(),
            port_quota: Quota::new(Limits::new(max, max / PORT_SHARE)),
            client_quota: Quota::new(Limits::new(max, max / CLIENT_SHARE)),
            max,
            next: 0,
            candidates: (VecDeque::new(), Time(0)),
        }
    }

    /// Returns the number of connections.
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Returns whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Adds a client's connection to a port. Also returns the handle of the connection that has to be closed for it, if
    /// any. `used` returns the time at which the last byte of a connection was sent in either direction.
    ///
    /// If the table is full, a connection whose client exceeds its share is closed, else one whose port does, else any;
    /// among these the one that has been idle longest. A connection with recent traffic is closed only for one with a
    /// smaller excess.
    pub fn add(
        &mut self,
        (port, client): (u16, IpAddr),
        handle: T,
        used: impl Fn(&T) -> Time,
        now: Time,
    ) -> Result<(ConnectionId, Option<T>), Full> {
        let client = client_key(client);
        let evicted = if self.open.len() < self.max {
            None
        } else {
            Some(self.evict(port, client, used, now).ok_or(Full)?)
        };

        let id = ConnectionId(self.next);
        self.next += 1;
        self.open.insert(
            id,
            Connection {
                port,
                client,
                handle,
            },
        );
        self.port_quota.force_acquire(&port, 1);
        self.client_quota.force_acquire(&client, 1);
        Ok((id, evicted))
    }

    /// Removes a connection and returns its handle. Returns `None` if it was already evicted.
    pub fn remove(&mut self, id: ConnectionId) -> Option<T> {
        let Connection {
            port,
            client,
            handle,
        } = self.open.remove(&id)?;
        self.port_quota.release(&port, 1);
        self.client_quota.release(&client, 1);
        Some(handle)
    }

    /// Removes a connection in favour of a new one from `client` to `port`, and returns its handle.
    fn evict(
        &mut self,
        port: u16,
        client: IpAddr,
        used: impl Fn(&T) -> Time,
        now: Time,
    ) -> Option<T> {
        let (candidates, chosen_at) = &self.candidates;
        let is_stale = *chosen_at + CANDIDATES_AGE_MAX <= now
            || !candidates.iter().any(|id| self.open.contains_key(id));
        if is_stale {
            self.candidates = (self.eviction_candidates(&used), now);
        }

        let new_excess = self.excess(port, client, 1);
        let index = self.candidates.0.iter().position(|id| {
            let Some(open) = self.open.get(id) else {
                return false;
            };
            let is_idle = used(&open.handle) + EVICTABLE_IDLE_MIN <= now;
            is_idle || self.excess(open.port, open.client, 0) > new_excess
        })?;

        let id = self.candidates.0.remove(index)?;
        self.remove(id)
    }

    /// Returns the eviction candidates in order.
    fn eviction_candidates(&self, used: impl Fn(&T) -> Time) -> VecDeque<ConnectionId> {
        let mut ranked = Vec::with_capacity(self.open.len());
        for (id, open) in &self.open {
            let excess = self.excess(open.port, open.client, 0);
            // The greatest excess comes first, and among equals the connection that has been idle longest.
            ranked.push((Reverse(excess), used(&open.handle), *id));
        }

        if ranked.len() > CANDIDATES_MAX {
            ranked.select_nth_unstable(CANDIDATES_MAX);
            ranked.truncate(CANDIDATES_MAX);
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }

    /// Returns which shares would be exceeded with `more` additional connections.
    fn excess(&self, port: u16, client: IpAddr, more: usize) -> Excess {
        Excess {
            client: self.client_quota.exceeds(&client, more),
            port: self.port_quota.exceeds(&port, more),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    /// With 16 connections the share of a client is two, and that of a port is eight.
    const MAX: usize = 16;
    const LATER: Time = Time(60_000);

    /// Time of a connection's last byte.
    type Used = Time;

    fn client(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    /// Returns a full table with connections given as `(port, client, last byte)`.
    fn table(open: impl IntoIterator<Item = (u16, u8, u64)>) -> ConnectionTable<Used> {
        let mut table = ConnectionTable::new(MAX);
        for (port, number, used) in open {
            assert_matches!(
                table.add((port, client(number)), Time(used), |used| *used, LATER),
                Ok((_, None))
            );
        }
        assert_eq!(table.len(), MAX, "it is full");
        table
    }

    #[test]
    fn a_client_over_its_share_is_evicted_first() {
        const NOW: u64 = LATER.0;
        let one_client = |used| (0..16).map(move |n| (80, 1, used + n));
        let many_clients = |used| (0..16).map(move |n| (80, n as u8 + 1, used + n));
        let even = |used| (0..16).map(move |n| (80 + n as u16 % 4, n as u8 + 1, used + n));
        for (name, mut table, new, want) in [
            (
                "a client that is busy, for another client",
                table(one_client(NOW)),
                (80, 99),
                Some(NOW),
            ),
            (
                "a client that is busy, for itself on another port",
                table(one_client(NOW)),
                (81, 1),
                Some(NOW),
            ),
            (
                "a client that is busy, not for itself",
                table(one_client(NOW)),
                (80, 1),
                None,
            ),
            (
                "a client that is silent, for itself",
                table(one_client(3)),
                (80, 1),
                Some(3),
            ),
            (
                "a port that is busy, for another port",
                table(many_clients(NOW)),
                (81, 99),
                Some(NOW),
            ),
            (
                "a port that is busy, not for itself",
                table(many_clients(NOW)),
                (80, 99),
                None,
            ),
            (
                "nobody who is busy without excess",
                table(even(NOW)),
                (99, 99),
                None,
            ),
            (
                "the longest silent without excess",
                table(even(3)),
                (99, 99),
                Some(3),
            ),
        ] {
            let added = table.add((new.0, client(new.1)), LATER, |used| *used, LATER);
            assert_eq!(
                added.map(|(_, evicted)| evicted).ok().flatten(),
                want.map(Time),
                "{name}"
            );
            assert_eq!(table.len(), MAX, "{name}");
        }
    }

    #[test]
    fn eviction_ranks_excess_before_idle_time() {
        let silent = (0..12).map(|n| (80 + n, n as u8 + 10, 0));
        let mut table = table(silent.chain((0..4).map(|n| (90, 1, LATER.0 + n))));
        let mut evicted = || {
            table
                .add((70, client(99)), LATER, |used| *used, LATER)
                .unwrap()
                .1
                .unwrap()
        };
        assert_eq!(
            [evicted(), evicted()],
            [LATER, LATER + Duration::from_millis(1)]
        );
        assert_eq!(evicted(), Time(0), "two are a client's share");
    }

    #[test]
    fn addresses_of_one_ipv6_prefix_count_as_one_client() {
        for (address, other, same) in [
            ("10.0.0.1", "10.0.0.2", false),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("2001:db8::1", "2001:db8::ffff:2", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            assert_eq!(
                client_key(address.parse().unwrap()) == client_key(other.parse().unwrap()),
                same,
                "{address} {other}"
            );
        }
    }

    proptest! {
        #[test]
        fn counts_are_exact_and_never_above_the_limit(
            max in 1usize..20,
            steps in prop::collection::vec((any::<bool>(), 0u16..4, 0u8..6, 0u64..9000), 0..200),
        ) {
            let mut table = ConnectionTable::new(max);
            let mut now = Time(0);
            let mut ids = Vec::new();
            for (adds, port, number, passed) in steps {
                now = now + Duration::from_millis(passed);
                match adds {
                    true => {
                        let before = table.len();
                        match table.add((port, client(number)), now, |used: &Used| *used, now) {
                            Ok((id, evicted)) => {
                                prop_assert_eq!(evicted.is_some(), before == max);
                                ids.push(id);
                            }
                            Err(Full) => prop_assert_eq!(before, max),
                        }
                    }
                    // Includes connections that were closed to make room, as their callers remove them again.
                    false if !ids.is_empty() => { table.remove(ids.swap_remove(usize::from(number) % ids.len())); }
                    false => {}
                }
                prop_assert!(table.len() <= max);
                prop_assert_eq!((table.port_quota.total(), table.client_quota.total()), (table.len(), table.len()));
            }
            for id in ids {
                table.remove(id);
            }
            prop_assert_eq!((table.len(), table.port_quota.total(), table.client_quota.total()), (0, 0, 0));
        }
    }
}

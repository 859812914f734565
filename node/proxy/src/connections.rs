//! The table of client connections: when each times out, and which one is evicted when the table is full.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use parking_lot::Mutex;
use shoal_balancer::client_key;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::clock::AtomicInstant;
use crate::config::Limits;

/// Number of connections that are compared for one eviction.
const CANDIDATES_MAX: usize = 1024;

/// The activity of a connection, and a handle to close it.
#[derive(Debug)]
pub(crate) struct Activity {
    /// When the connection was accepted, or a request last started, ended or transferred data. A partial head does not
    /// count.
    last_active: AtomicInstant,
    requests: AtomicUsize,
    has_requested: AtomicBool,
    /// Closes the connection immediately.
    pub(crate) abort: Notify,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last_active: AtomicInstant::new(now),
            requests: AtomicUsize::new(0),
            has_requested: AtomicBool::new(false),
            abort: Notify::new(),
        }
    }

    pub(crate) fn touch(&self, now: Instant) {
        self.last_active.set(now);
    }

    pub(crate) fn begin_request(&self, now: Instant) {
        self.requests.fetch_add(1, Relaxed);
        self.has_requested.store(true, Relaxed);
        self.touch(now);
    }

    pub(crate) fn end_request(&self, now: Instant) {
        self.requests.fetch_sub(1, Relaxed);
        self.touch(now);
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.requests.load(Relaxed) > 0
    }

    pub(crate) fn has_requested(&self) -> bool {
        self.has_requested.load(Relaxed)
    }

    /// Returns when the connection times out if it stays idle. A trusted proxy should be the side that closes an
    /// idle connection, as it could otherwise lose a request that it sends at that moment.
    pub(crate) fn deadline(&self, limits: &Limits, is_trusted: bool) -> Instant {
        let timeout = if self.is_busy() || is_trusted {
            limits.idle_timeout
        } else if self.has_requested() {
            limits.keep_alive_timeout
        } else {
            limits.header_timeout
        };
        self.last_active.get() + timeout
    }
}

/// The open connections. Nothing is reserved: shares only matter once the table is full.
pub(crate) struct ConnectionTable {
    max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: BTreeMap<(IpAddr, u64), Arc<Activity>>,
    counts: BTreeMap<IpAddr, usize>,
    /// The entries of `counts`, ordered by the count.
    ranking: BTreeSet<(usize, IpAddr)>,
    next_id: u64,
}

/// A connection's entry in the table, which is removed on drop.
pub(crate) struct Registration {
    table: Arc<ConnectionTable>,
    key: (IpAddr, u64),
    pub(crate) activity: Arc<Activity>,
}

impl ConnectionTable {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            state: Mutex::default(),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().open.is_empty()
    }

    /// Adds a connection, and aborts another if the table is full. Returns `None` if none may be evicted for it.
    pub(crate) fn register(self: &Arc<Self>, client: IpAddr, now: Instant) -> Option<Registration> {
        let client = client_key(client);
        let mut state = self.state.lock();
        if state.open.len() >= self.max {
            let victim = state.victim(client)?;
            state.remove(victim)?.abort.notify_one();
        }

        let key = (client, state.next_id);
        state.next_id += 1;
        let activity = Arc::new(Activity::new(now));
        state.insert(key, activity.clone());
        Some(Registration {
            table: self.clone(),
            key,
            activity,
        })
    }
}

impl Registration {
    /// Counts the connection for the client that its PROXY header names.
    pub(crate) fn transfer(&mut self, client: IpAddr) {
        let mut state = self.table.state.lock();
        if let Some(activity) = state.remove(self.key) {
            self.key.0 = client_key(client);
            state.insert(self.key, activity);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.table.state.lock().remove(self.key);
    }
}

impl State {
    /// Chooses the connection to evict, among the oldest connections of the clients that have the most.
    ///
    /// It prefers idle connections, then clients with more connections, then the longest idle time. It never evicts
    /// from a client that has fewer connections than `newcomer`, and evicts a busy connection only from a client that
    /// has more than `newcomer` will have.
    fn victim(&self, newcomer: IpAddr) -> Option<(IpAddr, u64)> {
        let own = self.counts.get(&newcomer).copied().unwrap_or(0);
        let clients = self
            .ranking
            .iter()
            .rev()
            .take_while(|(count, _)| *count >= own);
        let candidates = clients.flat_map(|&(count, client)| {
            self.open
                .range((client, 0)..=(client, u64::MAX))
                .map(move |(key, activity)| (count, *key, activity))
        });

        candidates
            .take(CANDIDATES_MAX)
            .filter(|(count, _, activity)| !activity.is_busy() || *count > own + 1)
            .min_by_key(|(count, _, activity)| {
                (
                    activity.is_busy(),
                    Reverse(*count),
                    activity.last_active.get(),
                )
            })
            .map(|(_, key, _)| key)
    }

    fn insert(&mut self, key: (IpAddr, u64), activity: Arc<Activity>) {
        self.open.insert(key, activity);
        self.recount(key.0, 1);
    }

    fn remove(&mut self, key: (IpAddr, u64)) -> Option<Arc<Activity>> {
        let activity = self.open.remove(&key)?;
        self.recount(key.0, -1);
        Some(activity)
    }

    fn recount(&mut self, client: IpAddr, change: isize) {
        let old = self.counts.remove(&client).unwrap_or(0);
        self.ranking.remove(&(old, client));

        let new = old.saturating_add_signed(change);
        if new > 0 {
            self.counts.insert(client, new);
            self.ranking.insert((new, client));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_client_with_the_most_connections_makes_room() {
        for (name, open, newcomer, want) in [
            (
                "the oldest of the largest",
                [(1, false), (2, false), (2, false)],
                3,
                Some(1),
            ),
            (
                "idle before busy",
                [(1, false), (2, true), (2, false)],
                3,
                Some(2),
            ),
            (
                "also that of a smaller client",
                [(1, false), (2, true), (2, true)],
                3,
                Some(0),
            ),
            (
                "busy ones of a larger client",
                [(1, true), (2, true), (2, true)],
                3,
                Some(1),
            ),
            (
                "the largest evicts its own",
                [(1, false), (2, true), (2, false)],
                2,
                Some(2),
            ),
            (
                "and never a smaller one's",
                [(1, false), (2, true), (2, true)],
                2,
                None,
            ),
            (
                "equals keep busy ones",
                [(1, true), (2, true), (3, true)],
                4,
                None,
            ),
        ] {
            let now = Instant::now();
            let table = ConnectionTable::new(3);
            let register = |client: u8| table.register([192, 0, 2, client].into(), now);
            let open = open.map(|(client, is_busy)| {
                let registration = register(client).unwrap();
                registration
                    .activity
                    .requests
                    .store(is_busy.into(), Relaxed);
                registration
            });
            assert_eq!(register(newcomer).is_some(), want.is_some(), "{name}");
            let evicted = open
                .iter()
                .position(|one| one.activity.abort.notified().now_or_never().is_some());
            assert_eq!(evicted, want, "{name}");
            drop(open);
            let state = table.state.lock();
            assert!(
                state.open.is_empty() && state.counts.is_empty() && state.ranking.is_empty(),
                "{name}"
            );
        }
    }

    #[test]
    fn a_transferred_connection_counts_for_its_new_client() {
        let table = ConnectionTable::new(3);
        let client = IpAddr::from([192, 0, 2, 1]);
        let mut registration = table
            .register([10, 0, 0, 1].into(), Instant::now())
            .unwrap();
        registration.transfer(client);
        assert_eq!(table.state.lock().counts, BTreeMap::from([(client, 1)]));
        drop(registration);
        assert!(table.state.lock().open.is_empty());
    }
}

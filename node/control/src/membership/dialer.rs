//! Decides when to dial which member, with backoff and a rate limit for failed attempts.
//!
//! A member without a link is dialled until there is one, with one attempt at a time. An attempt that connects gets a
//! long timeout: its handshake may only be slow because one end is short of CPU, and starting again would cost more
//! CPU. This node does not dial while a connection from the member is in its handshake. So an overloaded cluster makes
//! fewer attempts, not more.
//!
//! An *on-demand* member has no permanent link. It is dialled once for each request.
//!
//! A member that cannot be dialled is tried through a relay. While its link is relayed, direct attempts continue at a
//! low rate.
//!
//! Refused attempts back off further, and all failed attempts share one [`TokenBucket`]. The caller makes the
//! connections and reports how each attempt ended. Time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::{NodeId, Time};

use crate::limits::backoff;
use crate::limits::token_bucket::TokenBucket;

mod relays;
#[cfg(test)]
mod tests;

pub use relays::Relays;

/// Timeout for a TCP connect. Linux retransmits the SYN after a second, so each attempt sends two, and a member is
/// found within a second after its network is back.
pub const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Timeout for the handshake on a connection. Machines with a heavily shared CPU need several seconds.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Initial backoff between the starts of two attempts. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Upper bound on that backoff, before jitter.
const BACKOFF_MAX: Duration = Duration::from_millis(700);

/// Upper bound on the backoff if the member responds but one end does not admit the other.
const REFUSED_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Upper bound on the backoff while the member is linked through a relay.
const RELAYED_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Upper bound on the jitter that is added to each backoff, so that two nodes that lost their link do not dial at the
/// same moment.
const JITTER: Duration = Duration::from_millis(300);

/// Head start that the member with the higher identifier gives the other one, which avoids most double connections.
const HEAD_START: Duration = Duration::from_millis(150);

/// Upper bound on the attempts in flight. Other members wait.
const IN_FLIGHT_MAX: usize = 64;

/// Upper bound on the addresses that are tried for one member. The rest of the list is ignored.
const ADDRESSES_MAX: usize = 8;

/// Rate limit for failed attempts: the burst, and the refill interval. It only slows down dialling if more than about
/// 32 members are missing.
const FAILURE_RATE_LIMIT: (u32, Duration) = (128, Duration::from_millis(50));

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Both ends admit each other, so that a link follows or exists.
    Admitted,
    /// Both ends dialled at once, and the member prefers its own connection.
    SimultaneousOpen,
    /// One end does not admit the other, or another node has the address.
    Refused,
    /// There was no connection, or no response in time.
    Failed,
}

/// The members to dial, with the state of the attempts.
#[derive(Debug)]
pub struct Dialer {
    me: NodeId,
    random: StdRng,
    targets: BTreeMap<NodeId, Target>,
    on_demand: BTreeSet<NodeId>,
    rate_limit: TokenBucket,
    relays: Relays,
}

#[derive(Debug, Default)]
struct Target {
    addresses: Vec<SocketAddr>,
    /// Number of attempts so far, which selects the next address round-robin.
    tried: usize,
    failures: u32,
    /// The address that is being dialled, and since when.
    attempt: Option<(SocketAddr, Time)>,
    /// The address of the last attempt that succeeded.
    reached_at: Option<SocketAddr>,
    is_linked: bool,
    /// True if the present link is relayed, or the last one was.
    is_relayed: bool,
    /// Number of failed attempts through relays, which selects the next one round-robin.
    relay_failures: usize,
    /// True if the member should be dialled. False only for an on-demand member that nothing has requested.
    should_dial: bool,
    due: Time,
}

impl Target {
    /// Reports whether the member needs an attempt, and has none in flight.
    fn is_waiting(&self) -> bool {
        // A relayed link still needs direct attempts, so that a direct link can replace it.
        let needs_attempt = if self.is_linked {
            self.is_relayed
        } else {
            self.should_dial
        };
        needs_attempt && self.attempt.is_none()
    }

    fn next_address(&self) -> SocketAddr {
        self.addresses[self.tried % self.addresses.len()]
    }

    /// Returns the address that was dialled last.
    fn last_address(&self) -> Option<SocketAddr> {
        let last = self.tried.checked_sub(1)?;
        Some(self.addresses[last % self.addresses.len()])
    }

    fn index_of(&self, address: SocketAddr) -> Option<usize> {
        self.addresses.iter().position(|known| *known == address)
    }

    /// Makes the address at `index` due at once. An attempt at another address continues, but is no longer waited for.
    fn switch_address(&mut self, index: usize, now: Time) {
        self.tried = index;
        self.failures = 0;
        self.attempt = None;
        self.due = now;
    }
}

impl Dialer {
    /// Returns a dialer for the node `me`, without members.
    pub fn new(me: NodeId, seed: u64) -> Self {
        let rate_limit = TokenBucket::new(FAILURE_RATE_LIMIT.0, FAILURE_RATE_LIMIT.1);
        Self {
            me,
            random: StdRng::seed_from_u64(seed),
            targets: BTreeMap::new(),
            on_demand: BTreeSet::new(),
            rate_limit,
            relays: Relays::default(),
        }
    }

    /// Replaces the members. If a member without a link has a new address, it is dialled there at once.
    pub fn set_members(
        &mut self,
        peers: BTreeMap<NodeId, Vec<SocketAddr>>,
        is_linked: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        self.targets.retain(|node, _| peers.contains_key(node));

        for (node, mut addresses) in peers {
            addresses.truncate(ADDRESSES_MAX);
            if node == self.me || addresses.is_empty() {
                self.targets.remove(&node);
                continue;
            }

            match self.targets.get_mut(&node) {
                Some(target) if target.addresses == addresses => {}
                Some(target) => {
                    let new = addresses
                        .iter()
                        .position(|address| !target.addresses.contains(address));
                    target.addresses = addresses;
                    if let Some(index) = new {
                        target.switch_address(index, now);
                    }
                }
                None => {
                    let is_linked = is_linked(node);
                    let due = now + self.head_start(node);
                    let should_dial = !self.on_demand.contains(&node);
                    let target = Target {
                        addresses,
                        is_linked,
                        should_dial,
                        due,
                        ..Target::default()
                    };
                    self.targets.insert(node, target);
                }
            }
        }
    }

    /// Replaces the set of members that are dialled on demand only.
    pub fn set_on_demand(&mut self, on_demand: BTreeSet<NodeId>) {
        for node in self.on_demand.symmetric_difference(&on_demand) {
            if let Some(target) = self.targets.get_mut(node) {
                target.should_dial = !on_demand.contains(node);
            }
        }
        self.on_demand = on_demand;
    }

    /// Returns whether a member is dialled on demand only.
    pub fn is_on_demand(&self, node: NodeId) -> bool {
        self.on_demand.contains(&node)
    }

    /// Returns whether any member is dialled on demand only.
    pub fn has_on_demand(&self) -> bool {
        !self.on_demand.is_empty()
    }

    /// Requests one attempt at an on-demand member: at once, or after the backoff if the last attempt failed. Returns
    /// false if the node is not such a member.
    pub fn request_dial(&mut self, node: NodeId, now: Time) -> bool {
        if !self.on_demand.contains(&node) {
            return false;
        }
        let Some(target) = self.targets.get_mut(&node) else {
            return false;
        };

        if !target.should_dial && target.failures == 0 {
            target.due = now;
        }
        target.should_dial = true;
        true
    }

    /// Returns whether a node is one of the members.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.targets.contains_key(&node)
    }

    /// Handles a discovered address. Returns true if it belongs to a member without a link, in which case the dialer
    /// takes care of dialling it.
    pub fn on_discovered(&mut self, address: SocketAddr, now: Time) -> bool {
        for target in self.targets.values_mut() {
            if !target.should_dial || target.is_linked {
                continue;
            }
            let Some(index) = target.index_of(address) else {
                continue;
            };

            // The address that was dialled last is retried soon anyway.
            if target.last_address() != Some(address) {
                target.switch_address(index, now);
            }
            return true;
        }
        false
    }

    /// Returns the attempts that are due, the longest waiting first, and marks them as in flight. `is_connecting`
    /// returns whether a connection with a member is about to become a link.
    pub fn take_due(
        &mut self,
        now: Time,
        is_connecting: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, SocketAddr)> {
        let mut due: Vec<(Time, NodeId)> = self
            .targets
            .iter()
            .filter(|(_, target)| target.is_waiting() && target.due <= now)
            .map(|(node, target)| (target.due, *node))
            .collect();
        due.sort_unstable();

        let mut free = IN_FLIGHT_MAX.saturating_sub(self.in_flight());
        let mut started = Vec::new();
        for (_, node) in due {
            let Some(target) = self.targets.get_mut(&node) else {
                continue;
            };
            // The connection in progress may become the link, so a dial would only add a second handshake.
            if is_connecting(node) {
                target.due = now + HEAD_START;
                continue;
            }
            if free == 0 || !self.rate_limit.take(now) {
                break;
            }

            let address = target.next_address();
            target.attempt = Some((address, now));
            target.tried += 1;
            started.push((node, address));
            free -= 1;
        }
        started
    }

    /// Records how an attempt at an address of a member ended.
    pub fn on_attempt_ended(
        &mut self,
        node: NodeId,
        address: SocketAddr,
        outcome: Outcome,
        now: Time,
    ) {
        // Each attempt took a token when it started, but only failures are rate limited.
        if matches!(outcome, Outcome::Admitted | Outcome::SimultaneousOpen) {
            self.rate_limit.refund();
        }
        let jitter = self.jitter();

        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };
        // The result of an attempt that was abandoned for a new address does not affect the backoff.
        let Some((_, began)) = target.attempt.take_if(|(to, _)| *to == address) else {
            return;
        };

        let backoff_max = match outcome {
            Outcome::Admitted | Outcome::SimultaneousOpen => {
                // The link is reported separately. The delay prevents another dial in the meantime.
                target.due = now + BACKOFF_MAX + jitter;
                target.reached_at = Some(address);
                return;
            }
            Outcome::Refused | Outcome::Failed if target.is_linked && target.is_relayed => {
                RELAYED_BACKOFF_MAX
            }
            Outcome::Refused => REFUSED_BACKOFF_MAX,
            Outcome::Failed => BACKOFF_MAX,
        };

        let delay = backoff::exponential(BACKOFF_MIN, backoff_max, target.failures);
        target.failures = target.failures.saturating_add(1);
        target.should_dial = !self.on_demand.contains(&node);
        // The backoff counts from the start of the attempt, so one that timed out is not followed by a further wait.
        target.due = now.max(began + delay) + jitter;
    }

    /// Resets all backoffs, because certificates have changed and refused attempts may now succeed.
    pub fn reset_backoff(&mut self, now: Time) {
        for target in self.targets.values_mut() {
            target.failures = 0;
            target.due = target.due.min(now);
        }
    }

    /// Records a new direct link, whichever side dialled.
    pub fn linked(&mut self, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&node) {
            target.is_linked = true;
            target.is_relayed = false;
            target.should_dial = !self.on_demand.contains(&node);
            target.failures = 0;
        }
    }

    /// Records that the link to a member is gone.
    pub fn unlinked(&mut self, node: NodeId, now: Time) {
        let delay = self.head_start(node) + self.jitter() / 8;
        let Some(target) = self.targets.get_mut(&node) else {
            return;
        };

        target.is_linked = false;
        target.due = now + delay;
        // Start with the address that worked last.
        if let Some(address) = target.reached_at
            && let Some(index) = target.index_of(address)
        {
            target.tried = index;
        }
    }

    /// Returns the time at which [`Dialer::take_due`] next has an attempt; `None` if all members are linked or dialled.
    pub fn next_due(&self) -> Option<Time> {
        let waiting = self.targets.values().filter(|target| target.is_waiting());
        let first = waiting.map(|target| target.due).min()?;
        (self.in_flight() < IN_FLIGHT_MAX).then(|| first.max(self.rate_limit.ready_at()))
    }

    fn in_flight(&self) -> usize {
        self.targets
            .values()
            .filter(|target| target.attempt.is_some())
            .count()
    }

    fn head_start(&self, node: NodeId) -> Duration {
        if node < self.me {
            HEAD_START
        } else {
            Duration::ZERO
        }
    }

    fn jitter(&mut self) -> Duration {
        JITTER.mul_f64(self.random.random())
    }
}

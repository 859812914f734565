//! Decides when to compare the replicated state with which node, and which nodes this one has caught up with.
//!
//! Anti-entropy finds records whose messages were lost, because the digests of two nodes then differ. A new holder of a
//! lease uses the same messages to merge the state of the voters that granted the lease, before it writes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

use crate::core::boot::Faults;
use crate::core::telemetry::Counts;

/// Time for which two states have to differ before they are compared. Records on their way make them differ for
/// moments.
const DIFFERS_FOR: Duration = Duration::from_secs(2);

/// Time for which the states of a spoke and a manager may differ while they keep changing. A busy star always has
/// records on their way, and a manager could not compare its state with all workers every few seconds.
const RESTLESS_MAX: Duration = Duration::from_secs(30);

/// Interval of the comparisons that this node starts because of a difference.
const REPAIR_EVERY: Duration = Duration::from_secs(1);

/// Time after which a comparison without an answer is started again.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The comparisons with other nodes.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    /// Compares states only where a decision waits for it: see [`crate::core::Faults`].
    has_no_repair: bool,
    peers: BTreeMap<NodeId, Peer>,
    next: Time,
    sessions: u64,
}

#[derive(Debug, Default)]
struct Peer {
    /// The digest of its last ping; `None` until one has arrived.
    digest: Option<u128>,
    differs_since: Option<Time>,
    /// Like `differs_since`, but a comparison does not reset it. It is only reported in metrics.
    apart_since: Option<Time>,
    session: Option<Session>,
    wanted: bool,
    /// Its last digest and this node's at that time, and since when both are the same.
    calm: Option<((u128, u128), Time)>,
    /// The time of the last comparison.
    compared: Time,
    /// True if the next difference counts at once.
    is_doubted: bool,
}

/// A comparison that this node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    serial: u64,
    since: Time,
}

impl Repair {
    pub(crate) fn new(faults: Faults) -> Self {
        Self { has_no_repair: faults.no_repair, ..Self::default() }
    }

    /// Notes the digest of another node, which comes with a ping, and counts it.
    pub(crate) fn heard(&mut self, node: NodeId, theirs: u128, mine: u128, now: Time, counts: &mut Counts) {
        let peer = self.peers.entry(node).or_default();
        peer.digest = Some(theirs);
        if theirs == mine {
            counts.digests_equal += 1;
            (peer.differs_since, peer.apart_since) = (None, None);
        } else {
            counts.digests_different += 1;
            peer.differs_since.get_or_insert(now);
            peer.apart_since.get_or_insert(now);
        }
    }

    /// Lets a difference that was just heard of count only if neither state is changing, or if it has lasted for long.
    pub(crate) fn wait_for_calm(&mut self, node: NodeId, digests: (u128, u128), now: Time) {
        let peer = self.peers.entry(node).or_default();
        let is_doubted = std::mem::take(&mut peer.is_doubted);
        let (_, calm_since) =
            *peer.calm.insert(peer.calm.filter(|(last, _)| *last == digests).unwrap_or((digests, now)));
        let Some(since) = peer.apart_since.map(|since| since.max(peer.compared)) else { return };
        peer.differs_since = match is_doubted || now.since(since) >= RESTLESS_MAX {
            true => Some(now - DIFFERS_FOR),
            false => (now.since(calm_since) >= DIFFERS_FOR / 2).then_some(calm_since.max(since)),
        };
    }

    /// Has the next difference from a node's state count at once, because records may have been lost.
    pub(crate) fn doubt(&mut self, node: NodeId) {
        self.peers.entry(node).or_default().is_doubted = true;
    }

    /// Returns the longest time for which the state of any node has differed from this node's.
    pub(crate) fn disagrees_for(&self, now: Time) -> Duration {
        let since = self.peers.values().filter_map(|peer| peer.apart_since).min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns the last digest of another node; `None` if it has sent none yet.
    pub(crate) fn digest_of(&self, node: NodeId) -> Option<u128> {
        self.peers.get(&node)?.digest
    }

    /// Requests a comparison with a manager that has just connected. Both nodes may have missed records of each other
    /// while they were not connected.
    pub(crate) fn manager_connected(&mut self, node: NodeId) {
        if !self.has_no_repair {
            self.want(node);
        }
    }

    /// Forgets a node that is gone.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Requests a comparison with a node as soon as possible.
    pub(crate) fn want(&mut self, node: NodeId) {
        self.peers.entry(node).or_default().wanted = true;
    }

    /// Returns the number of the next comparison. Comparisons that began before now have lower numbers.
    pub(crate) fn next_serial(&self) -> u64 {
        self.sessions + 1
    }

    /// Returns the nodes to which to send this node's digests now. `eligible` are connected nodes whose records this
    /// node accepts; `pick` chooses among them. With `is_serial`, one requested comparison waits for the other, so that
    /// a node which lacks much gets it only once.
    pub(crate) fn due(
        &mut self,
        eligible: &BTreeSet<NodeId>,
        is_serial: bool,
        now: Time,
        pick: impl Fn(usize) -> usize,
    ) -> Vec<NodeId> {
        let mut due: Vec<NodeId> = Vec::new();
        for (&node, peer) in &mut self.peers {
            let idle = peer.session.is_none_or(|session| now.since(session.since) >= ANSWER_WITHIN);
            if peer.wanted && idle {
                due.push(node);
            }
        }
        if is_serial {
            let wanted = self.peers.values().filter(|peer| peer.wanted).count();
            due = if due.len() == wanted && wanted > 0 { vec![due[pick(wanted) % wanted]] } else { Vec::new() };
        }
        if due.is_empty() && self.next <= now && !self.has_no_repair {
            self.next = now + REPAIR_EVERY;
            let differing: Vec<NodeId> = eligible
                .iter()
                .filter(|node| {
                    self.peers.get(node).is_some_and(|peer| {
                        peer.differs_since.is_some_and(|since| now.since(since) >= DIFFERS_FOR)
                            && peer.session.is_none_or(|session| now.since(session.since) >= ANSWER_WITHIN)
                    })
                })
                .copied()
                .collect();
            if !differing.is_empty() {
                due.push(differing[pick(differing.len()) % differing.len()]);
            }
        }
        for node in &due {
            self.sessions += 1;
            let session = Session { serial: self.sessions, since: now };
            let peer = self.peers.entry(*node).or_default();
            (peer.session, peer.compared) = (Some(session), now);
        }
        due
    }

    /// Notes the summary of another node. `lacking` tells whether this node still lacks any of its records. If not,
    /// returns the number of the comparison: this node has everything that the other one had when it began.
    pub(crate) fn summary(&mut self, node: NodeId, lacking: bool) -> Option<u64> {
        let peer = self.peers.get_mut(&node)?;
        let session = peer.session?;
        if lacking {
            return None;
        }
        peer.session = None;
        peer.wanted = false;
        peer.differs_since = None;
        Some(session.serial)
    }

    /// Notes that requested records have arrived. If the comparison was requested with [`Repair::want`], it is repeated
    /// until nothing is missing.
    pub(crate) fn records(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.session = None;
            peer.differs_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);

    #[test]
    fn only_lasting_differences_are_repaired() {
        let mut repair = Repair::default();
        let eligible = BTreeSet::from([PEER]);
        repair.heard(PEER, 1, 2, Time(0), &mut Counts::default());
        assert!(repair.due(&eligible, false, Time(1_000), |_| 0).is_empty());
        assert_eq!(repair.due(&eligible, false, Time(2_000), |_| 0), [PEER]);
        assert!(repair.due(&eligible, false, Time(2_500), |_| 0).is_empty(), "one comparison at a time");
        repair.heard(PEER, 2, 2, Time(2_600), &mut Counts::default());
        assert!(repair.due(&eligible, false, Time(9_000), |_| 0).is_empty(), "they agree");
    }

    #[test]
    fn catching_up_lasts_until_nothing_is_lacking() {
        let mut repair = Repair::default();
        repair.want(PEER);
        let serial = repair.next_serial();
        assert_eq!(repair.due(&BTreeSet::new(), false, Time(0), |_| 0), [PEER]);
        assert_eq!(repair.summary(PEER, true), None);
        repair.heard(PEER, 1, 2, Time(5), &mut Counts::default());
        repair.records(PEER);
        assert_eq!(repair.disagrees_for(Time(1_005)), Duration::from_secs(1), "until the digests are equal");
        assert_eq!(repair.due(&BTreeSet::new(), false, Time(10), |_| 0), [PEER], "compared again at once");
        assert!(repair.summary(PEER, false) >= Some(serial));
        assert!(repair.due(&BTreeSet::new(), false, Time(20), |_| 0).is_empty());
    }

    #[test]
    fn a_lost_answer_is_asked_for_again() {
        let mut repair = Repair::default();
        repair.want(PEER);
        assert_eq!(repair.due(&BTreeSet::new(), false, Time(0), |_| 0), [PEER]);
        assert!(repair.due(&BTreeSet::new(), false, Time(500), |_| 0).is_empty());
        assert_eq!(repair.due(&BTreeSet::new(), false, Time(1_000), |_| 0), [PEER]);
    }

    #[test]
    fn a_spoke_compares_once_both_states_are_calm_or_after_long() {
        // The manager's digest changes with each ping until the given time.
        for (restless_until, is_doubted, want) in [(0, false, 2), (6, false, 8), (99, false, 30), (99, true, 0)] {
            let mut repair = Repair::default();
            if is_doubted {
                repair.doubt(PEER);
            }
            let compared = (0..60).step_by(2).find(|second| {
                let theirs = u128::from(100 + second.min(&restless_until));
                let now = Time(10_000 + second * 1_000);
                repair.heard(PEER, theirs, 1, now, &mut Counts::default());
                repair.wait_for_calm(PEER, (theirs, 1), now);
                !repair.due(&[PEER].into(), true, now, |_| 0).is_empty()
            });
            assert_eq!(compared, Some(want), "{restless_until} {is_doubted}");
        }
    }

    #[test]
    fn a_spoke_catches_up_with_one_manager_at_a_time() {
        let mut repair = Repair::default();
        let other = NodeId(8);
        [PEER, other].into_iter().for_each(|node| repair.want(node));
        assert_eq!(repair.due(&BTreeSet::new(), true, Time(0), |_| 0), [PEER]);
        assert!(repair.due(&BTreeSet::new(), true, Time(100), |_| 0).is_empty());
        repair.summary(PEER, false);
        assert_eq!(repair.due(&BTreeSet::new(), true, Time(200), |_| 0), [other]);
    }
}

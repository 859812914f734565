//! Schedules anti-entropy sessions: when to sync with which peer, and when a sync is complete.
//!
//! Anti-entropy finds records whose messages were lost, because the digests of two nodes then differ. A new holder of a
//! lease uses the same messages to merge the state of the voters that granted the lease, before it writes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::{NodeId, Time};

use crate::core::telemetry::Counts;
use crate::faults::{Fault, Faults};

/// Time for which two states have to differ before they are compared. Records in flight make them differ briefly.
const DIFFERENCE_DEBOUNCE: Duration = Duration::from_secs(2);

/// Time for which the states of a spoke and a manager may differ while they keep changing. A busy star always has
/// records in flight, and a manager could not compare its state with all workers every few seconds.
const DEBOUNCE_MAX: Duration = Duration::from_secs(30);

/// Interval of the sessions that this node starts because of a difference.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a session without a response is restarted.
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The sessions with other nodes.
#[derive(Debug, Default)]
pub(crate) struct SyncSessions {
    faults: Faults,
    peers: BTreeMap<NodeId, Peer>,
    next_repair: Time,
    last_session_id: u64,
}

#[derive(Debug, Default)]
struct Peer {
    /// The digest of its last ping; `None` until one has arrived.
    digest: Option<u128>,
    differs_since: Option<Time>,
    /// Like `differs_since`, but a session does not reset it. It is only reported in metrics.
    diverged_since: Option<Time>,
    session: Option<Session>,
    is_requested: bool,
    /// The last pair of its digest and the local digest, and the time since which neither has changed.
    stable: Option<((u128, u128), Time)>,
    /// The time of the last session.
    last_session_at: Time,
    /// True if the next difference counts immediately.
    skips_debounce: bool,
}

impl Peer {
    /// Returns whether a new session may start, because there is none or the last one has timed out.
    fn is_idle(&self, now: Time) -> bool {
        self.session
            .is_none_or(|session| now.since(session.since) >= SESSION_TIMEOUT)
    }

    /// Returns whether the peer's state has differed for long enough, and a session with it may start.
    fn needs_repair(&self, now: Time) -> bool {
        let differs = self
            .differs_since
            .is_some_and(|since| now.since(since) >= DIFFERENCE_DEBOUNCE);
        differs && self.is_idle(now)
    }
}

/// A session that this node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    session_id: u64,
    since: Time,
}

impl SyncSessions {
    pub(crate) fn new(faults: Faults) -> Self {
        Self {
            faults,
            ..Self::default()
        }
    }

    /// Records and counts the digest in another node's ping.
    pub(crate) fn handle_digest(
        &mut self,
        node: NodeId,
        theirs: u128,
        mine: u128,
        now: Time,
        counts: &mut Counts,
    ) {
        let peer = self.peers.entry(node).or_default();
        peer.digest = Some(theirs);
        if theirs == mine {
            counts.digests_equal += 1;
            peer.differs_since = None;
            peer.diverged_since = None;
        } else {
            counts.digests_different += 1;
            peer.differs_since.get_or_insert(now);
            peer.diverged_since.get_or_insert(now);
        }
    }

    /// Debounces a difference: it starts a session only if both digests are stable, or after [`DEBOUNCE_MAX`].
    pub(crate) fn debounce_difference(&mut self, node: NodeId, digests: (u128, u128), now: Time) {
        let peer = self.peers.entry(node).or_default();
        let skips_debounce = std::mem::take(&mut peer.skips_debounce);

        let stable_since = match peer.stable {
            Some((last, since)) if last == digests => since,
            Some(_) | None => now,
        };
        peer.stable = Some((digests, stable_since));

        let Some(diverged_since) = peer.diverged_since else {
            return;
        };
        // The wait starts again after each session, or a lasting difference would start a session with every ping.
        let since = diverged_since.max(peer.last_session_at);
        peer.differs_since = if skips_debounce || now.since(since) >= DEBOUNCE_MAX {
            // Backdate the difference, so that it counts immediately.
            Some(now - DIFFERENCE_DEBOUNCE)
        } else if now.since(stable_since) >= DIFFERENCE_DEBOUNCE / 2 {
            // Neither state is changing, so records in flight do not explain the difference.
            Some(stable_since.max(since))
        } else {
            None
        };
    }

    /// Makes the next difference from a peer start a session immediately, because records may have been lost.
    pub(crate) fn skip_next_debounce(&mut self, node: NodeId) {
        self.peers.entry(node).or_default().skips_debounce = true;
    }

    /// Returns the longest time for which the state of any node has differed from this node's.
    pub(crate) fn disagrees_for(&self, now: Time) -> Duration {
        let since = self
            .peers
            .values()
            .filter_map(|peer| peer.diverged_since)
            .min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns the last digest of another node; `None` if it has sent none yet.
    pub(crate) fn digest_of(&self, node: NodeId) -> Option<u128> {
        self.peers.get(&node)?.digest
    }

    /// Requests a session with a manager that has just connected. Both nodes may have missed records of each other
    /// while they were not connected.
    pub(crate) fn manager_connected(&mut self, node: NodeId) {
        if !self.faults.has(Fault::NoRepair) {
            self.request(node);
        }
    }

    /// Forgets a node that is gone.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Requests a session with a node as soon as possible.
    pub(crate) fn request(&mut self, node: NodeId) {
        self.peers.entry(node).or_default().is_requested = true;
    }

    /// Returns the ID of the next session. Sessions that began before now have lower IDs.
    pub(crate) fn next_session_id(&self) -> u64 {
        self.last_session_id + 1
    }

    /// Returns the nodes to which to send this node's digests now. `eligible` are connected nodes whose records this
    /// node accepts; `pick` chooses among them. With `is_sequential`, one requested session runs at a time, so that a
    /// node that is far behind downloads each record only once.
    pub(crate) fn start_due(
        &mut self,
        eligible: &BTreeSet<NodeId>,
        is_sequential: bool,
        now: Time,
        pick: impl Fn(usize) -> usize,
    ) -> Vec<NodeId> {
        let mut due = self.due_requests(is_sequential, now, &pick);

        // Requested sessions go first. Other differences are repaired with one peer per interval, to bound the load.
        if due.is_empty() && self.next_repair <= now && !self.faults.has(Fault::NoRepair) {
            self.next_repair = now + REPAIR_INTERVAL;
            let differing: Vec<NodeId> = eligible
                .iter()
                .filter(|node| {
                    self.peers
                        .get(node)
                        .is_some_and(|peer| peer.needs_repair(now))
                })
                .copied()
                .collect();
            if !differing.is_empty() {
                due.push(differing[pick(differing.len()) % differing.len()]);
            }
        }

        for node in &due {
            self.last_session_id += 1;
            let session = Session {
                session_id: self.last_session_id,
                since: now,
            };
            let peer = self.peers.entry(*node).or_default();
            peer.session = Some(session);
            peer.last_session_at = now;
        }
        due
    }

    /// Returns the nodes whose requested sessions may start now.
    fn due_requests(
        &self,
        is_sequential: bool,
        now: Time,
        pick: impl Fn(usize) -> usize,
    ) -> Vec<NodeId> {
        let due: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_requested && peer.is_idle(now))
            .map(|(node, _)| *node)
            .collect();
        if !is_sequential {
            return due;
        }

        // A requested session that is not due is still running.
        let requested = self.peers.values().filter(|peer| peer.is_requested).count();
        if requested == 0 || due.len() < requested {
            return Vec::new();
        }
        vec![due[pick(requested) % requested]]
    }

    /// Handles the summary of another node. `missing` is true if this node still lacks any of its records. Otherwise
    /// returns the session's ID: this node has everything that the other one had when the session began.
    pub(crate) fn handle_summary(&mut self, node: NodeId, missing: bool) -> Option<u64> {
        let peer = self.peers.get_mut(&node)?;
        let session = peer.session?;
        if missing {
            return None;
        }

        peer.session = None;
        peer.is_requested = false;
        peer.differs_since = None;
        Some(session.session_id)
    }

    /// Handles the arrival of requested records. A session that was requested with [`SyncSessions::request`] is
    /// repeated until nothing is missing.
    pub(crate) fn handle_records(&mut self, node: NodeId) {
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
        let mut sessions = SyncSessions::default();
        let eligible = BTreeSet::from([PEER]);
        sessions.handle_digest(PEER, 1, 2, Time(0), &mut Counts::default());
        assert!(
            sessions
                .start_due(&eligible, false, Time(1_000), |_| 0)
                .is_empty()
        );
        assert_eq!(
            sessions.start_due(&eligible, false, Time(2_000), |_| 0),
            [PEER]
        );
        assert!(
            sessions
                .start_due(&eligible, false, Time(2_500), |_| 0)
                .is_empty(),
            "one comparison at a time"
        );
        sessions.handle_digest(PEER, 2, 2, Time(2_600), &mut Counts::default());
        assert!(
            sessions
                .start_due(&eligible, false, Time(9_000), |_| 0)
                .is_empty(),
            "they agree"
        );
    }

    #[test]
    fn catching_up_lasts_until_nothing_is_lacking() {
        let mut sessions = SyncSessions::default();
        sessions.request(PEER);
        let session_id = sessions.next_session_id();
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), false, Time(0), |_| 0),
            [PEER]
        );
        assert_eq!(sessions.handle_summary(PEER, true), None);
        sessions.handle_digest(PEER, 1, 2, Time(5), &mut Counts::default());
        sessions.handle_records(PEER);
        assert_eq!(
            sessions.disagrees_for(Time(1_005)),
            Duration::from_secs(1),
            "until the digests are equal"
        );
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), false, Time(10), |_| 0),
            [PEER],
            "compared again at once"
        );
        assert!(sessions.handle_summary(PEER, false) >= Some(session_id));
        assert!(
            sessions
                .start_due(&BTreeSet::new(), false, Time(20), |_| 0)
                .is_empty()
        );
    }

    #[test]
    fn a_lost_answer_is_asked_for_again() {
        let mut sessions = SyncSessions::default();
        sessions.request(PEER);
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), false, Time(0), |_| 0),
            [PEER]
        );
        assert!(
            sessions
                .start_due(&BTreeSet::new(), false, Time(500), |_| 0)
                .is_empty()
        );
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), false, Time(1_000), |_| 0),
            [PEER]
        );
    }

    #[test]
    fn a_spoke_syncs_when_both_digests_are_stable_or_the_debounce_ends() {
        // The manager's digest changes with each ping until the given time.
        for (changing_until, skips_debounce, want) in
            [(0, false, 2), (6, false, 8), (99, false, 30), (99, true, 0)]
        {
            let mut sessions = SyncSessions::default();
            if skips_debounce {
                sessions.skip_next_debounce(PEER);
            }
            let last_session_at = (0..60).step_by(2).find(|second| {
                let theirs = u128::from(100 + second.min(&changing_until));
                let now = Time(10_000 + second * 1_000);
                sessions.handle_digest(PEER, theirs, 1, now, &mut Counts::default());
                sessions.debounce_difference(PEER, (theirs, 1), now);
                !sessions
                    .start_due(&[PEER].into(), true, now, |_| 0)
                    .is_empty()
            });
            assert_eq!(
                last_session_at,
                Some(want),
                "{changing_until} {skips_debounce}"
            );
        }
    }

    #[test]
    fn a_spoke_catches_up_with_one_manager_at_a_time() {
        let mut sessions = SyncSessions::default();
        let other = NodeId(8);
        [PEER, other]
            .into_iter()
            .for_each(|node| sessions.request(node));
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), true, Time(0), |_| 0),
            [PEER]
        );
        assert!(
            sessions
                .start_due(&BTreeSet::new(), true, Time(100), |_| 0)
                .is_empty()
        );
        sessions.handle_summary(PEER, false);
        assert_eq!(
            sessions.start_due(&BTreeSet::new(), true, Time(200), |_| 0),
            [other]
        );
    }
}

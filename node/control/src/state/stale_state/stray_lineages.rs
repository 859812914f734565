//! Guards against split brain: rejects a lineage that a recovery or restore started beside a live majority.
//!
//! `shoal recover` starts a new lineage, which all nodes follow if the majority is lost ([`super::lineage_switch`]). If
//! it is run on a manager that is only partitioned from a live majority, the lineage is *stray*. Members of that
//! majority reject it and start a newer lineage. The recovered side then rejoins like any absent node, and no restart,
//! clock or old disk can revive the stray lineage. To lose no write, the voters first shrink to the holder of the
//! catalog lease. It starts the lineage, and the others follow it and vote again.
//!
//! `shoal init --restore` starts a new lineage on a machine that is not a member. If all managers are lost, the
//! remaining nodes follow it. But a machine on which a backup was only tested may also reach the cluster. A node that
//! recently had a quorum ignores that machine and warns operators.
//!
//! [`QuorumContinuity`] tracks whether the majority stayed alive.
//!
//! The cluster has a single voter for about 0.3 s. A node that returns alone waits up to 10 s before it follows a
//! recovered manager, so that the majority can form first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::value::{NodeStatus, STRAYS_MAX, Value};
use shoal_protocol::{Key, NodeId, Now, Time, WallTime};

use super::quorum_continuity::QuorumContinuity;
use crate::state::clock_skew::ClockSkew;
use crate::state::store::Store;

/// Time after which a new lineage is requested again, if the shells failed to begin it.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The lineages that this node does not follow, at least for now.
#[derive(Debug, Default)]
pub(crate) struct StrayLineages {
    continuity: QuorumContinuity,
    /// The connected nodes that have such a state, with its lineage.
    ignored: BTreeMap<NodeId, Lineage>,
    /// The lineages that are proven stray, until a newer one supersedes them.
    proven: BTreeSet<u64>,
    /// The stray lineages that connected nodes report. A daemon that restarts learns of them in this way.
    reported: BTreeMap<NodeId, BTreeSet<u64>>,
    /// True while this node may soon switch to another manager's lineage.
    is_undecided: bool,
    retry_at: Time,
}

/// What this node does about a later lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineageDecision {
    /// Switch to that lineage.
    Follow,
    /// Keep the local state for now, as a majority may soon be reachable.
    Wait,
    /// Keep the local state, because the majority stayed alive.
    Stay,
}

/// The role of this node, as far as it matters for that decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalRole {
    Worker,
    Manager,
    /// A manager that is a majority by itself.
    OnlyVoter,
}

impl StrayLineages {
    pub(crate) fn new(me: NodeId, restarted: bool, store: &Store, now: Now) -> Self {
        Self {
            continuity: QuorumContinuity::new(me, restarted, store, now),
            ..Self::default()
        }
    }

    /// Returns whether a message is dropped because of its sender's lineage. Failure detection is never dropped.
    pub(crate) fn is_ignored(&self, from: NodeId, message: &PeerMessage) -> bool {
        let is_about_state = !matches!(
            message,
            PeerMessage::Ping { .. }
                | PeerMessage::Pong { .. }
                | PeerMessage::Probe { .. }
                | PeerMessage::Probed { .. }
                | PeerMessage::Departure { .. }
        );
        is_about_state && self.ignores(from)
    }

    /// Returns whether a node has a state that this node does not follow.
    pub(crate) fn ignores(&self, node: NodeId) -> bool {
        self.ignored.contains_key(&node)
    }

    /// Returns the stray lineages, for this node's status.
    pub(crate) fn proven(&self) -> BTreeSet<u64> {
        self.proven.iter().rev().take(STRAYS_MAX).copied().collect()
    }

    /// Records what a peer's status says about its majority and about stray lineages.
    pub(crate) fn handle_status(&mut self, node: NodeId, status: &NodeStatus) {
        self.continuity.handle_report(node, status.quorum_since);
        self.reported.insert(node, status.strays.clone());
    }

    /// Returns the start of the current period with a majority, for this node's status; 0 if there is none.
    pub(crate) fn quorum_since(&self) -> WallTime {
        self.continuity.since()
    }

    /// Tracks the majority on a worker, which stays with most of the voters.
    pub(crate) fn track_as_worker(
        &mut self,
        voters: &VoterSet,
        is_alive: impl Fn(NodeId) -> bool,
        now: Now,
    ) {
        self.continuity.update_worker(
            voters,
            |voter| is_alive(voter) && !self.ignored.contains_key(&voter),
            now,
        );
    }

    /// Tracks the majority on a manager, to which `responding` voters respond.
    pub(crate) fn track_as_manager(
        &mut self,
        store: &Store,
        clocks: &ClockSkew,
        has_quorum: bool,
        responding: usize,
        now: Now,
    ) {
        self.continuity.update_manager(
            store,
            has_quorum,
            responding,
            |node| (!self.ignored.contains_key(&node)).then(|| clocks.time_of(node, now.wall)),
            now,
        );
    }

    /// Returns whether this node may soon switch to a later lineage. Until it knows, a daemon that has just started
    /// starts no task, as that may have been replaced long ago.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided
    }

    /// Forgets a node that has disconnected.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.ignored.remove(&node);
        self.reported.remove(&node);
        self.continuity.forget(node);
    }

    /// Returns whether the records of a manager belong to a lineage that this node does not follow. The record of the
    /// lineage comes first.
    pub(crate) fn rejects_lineage(
        &mut self,
        from: NodeId,
        records: &[Record],
        store: &Store,
        clocks: &ClockSkew,
        role: LocalRole,
        now: Now,
    ) -> bool {
        let Some(first) = records.first() else {
            return false;
        };
        if first.key != Key::Lineage || first.stamp.lineage <= store.lineage_id() {
            return false;
        }
        let Ok(Some(Value::Lineage(lineage))) = Value::from_record(first) else {
            return false;
        };

        let decision = self.decide(&lineage, store, clocks, role, now);
        if decision == LineageDecision::Follow {
            return false;
        }

        tracing::warn!(
            node = %from,
            recovered = %lineage.since,
            by = %lineage.from,
            ?decision,
            "ignoring a peer's later lineage"
        );
        self.is_undecided |= is_pending(store, &lineage, decision);
        self.ignored.insert(from, lineage);
        true
    }

    /// Decides whether to follow a peer's lineage. It is stray if it began while this node's majority stayed alive.
    fn decide(
        &self,
        lineage: &Lineage,
        store: &Store,
        clocks: &ClockSkew,
        role: LocalRole,
        now: Now,
    ) -> LineageDecision {
        let continuity = &self.continuity;
        let current = store.lineage_id();
        // A lineage that rejects this node's as stray, or that this node's majority has started, is always followed.
        let is_successor = lineage.rejects(current) || lineage.continues_majority_of(current);
        // A node without a state of its own has nothing to lose.
        if store.cluster().is_none() || lineage.id <= current || is_successor {
            return LineageDecision::Follow;
        }

        // A lineage from a machine that is not a member is a restored backup. It is never proven stray, and a worker
        // proves none stray. In both cases the lineage is ignored only while the voters have a quorum.
        if store.node(lineage.from).is_none() || role == LocalRole::Worker {
            return if continuity.has_recent_quorum(now.time) {
                LineageDecision::Wait
            } else {
                LineageDecision::Follow
            };
        }
        // No period with a majority is known. A daemon that has just started may still find one.
        if continuity.since().0 == 0 {
            return if continuity.has_recent_majority(now.time) {
                LineageDecision::Wait
            } else {
                LineageDecision::Follow
            };
        }

        // A manager that was away when the majority came together is not a member of its period. Then the time of the
        // recovery decides, by that manager's own clock.
        let clock = clocks.time_of(lineage.from, now.wall);
        let is_younger =
            lineage.since <= clock && clock.since(lineage.since) < continuity.age(now.time);
        if self.is_reported_stray(lineage.id) || continuity.had_member(lineage.from) || is_younger {
            return LineageDecision::Stay;
        }

        // A single voter has a quorum at once, possibly before other managers have reported their period.
        if role == LocalRole::OnlyVoter && continuity.is_new(now.time) {
            LineageDecision::Wait
        } else {
            LineageDecision::Follow
        }
    }

    /// Reports whether a connected member of the majority lists a lineage as stray.
    fn is_reported_stray(&self, lineage: u64) -> bool {
        self.reported
            .iter()
            .any(|(node, strays)| self.continuity.had_member(*node) && strays.contains(&lineage))
    }

    /// Re-evaluates the ignored lineages, and calls `follow` for each peer whose state is now accepted. Returns
    /// whether the set of stray lineages changed.
    pub(crate) fn review(
        &mut self,
        store: &Store,
        clocks: &ClockSkew,
        role: LocalRole,
        now: Now,
        mut follow: impl FnMut(NodeId),
    ) -> bool {
        let current = store.lineage_id();
        let before = self.proven.clone();
        // A stray lineage that is not later than the current one needs no superseding any more.
        self.proven.retain(|stray| *stray > current);

        self.is_undecided = false;
        for (node, lineage) in std::mem::take(&mut self.ignored) {
            let decision = self.decide(&lineage, store, clocks, role, now);
            self.is_undecided |= is_pending(store, &lineage, decision);
            match decision {
                LineageDecision::Follow => {
                    tracing::debug!(%node, lineage = lineage.id, "no longer ignoring a peer's lineage");
                    follow(node);
                    continue;
                }
                LineageDecision::Wait => {}
                LineageDecision::Stay => {
                    if self.proven.insert(lineage.id) {
                        tracing::debug!(%node, lineage = lineage.id, "a peer's lineage is proven stray");
                    }
                }
            }
            self.ignored.insert(node, lineage);
        }

        // The proof rests on a majority that has stayed alive, so it lapses when that majority is lost.
        if self.continuity.since().0 == 0 {
            self.proven.clear();
        }
        self.proven != before
    }

    /// Returns the stray lineages that the majority has to supersede with a newer one.
    pub(crate) fn to_supersede(&self) -> &BTreeSet<u64> {
        &self.proven
    }

    /// Returns whether it is time to request that newer lineage. If so, starts the retry interval.
    pub(crate) fn take_lineage_request(&mut self, now: Time) -> bool {
        let is_due = !self.proven.is_empty() && self.retry_at <= now;
        if is_due {
            self.retry_at = now + RETRY_INTERVAL;
        }
        is_due
    }

    /// Returns the messages for operators about lineages that this node does not follow.
    pub(crate) fn warnings(&self, store: &Store) -> impl Iterator<Item = String> {
        let lineages: BTreeMap<u64, &Lineage> = self
            .ignored
            .values()
            .map(|lineage| (lineage.id, lineage))
            .collect();
        lineages
            .into_values()
            .filter_map(|lineage| self.warning(lineage, store))
    }

    /// Returns the message about an ignored lineage, if it is a restored backup or is proven stray.
    fn warning(&self, lineage: &Lineage, store: &Store) -> Option<String> {
        if store.node(lineage.from).is_none() {
            return Some(format!(
                "a backup of this cluster was restored at {} on a machine that is connected now (node {}); this \
                 cluster is alive and keeps its own state: stop shoald there, or run 'shoal leave --force'",
                lineage.since, lineage.from
            ));
        }
        if !self.proven.contains(&lineage.id) {
            return None;
        }

        let name = store.hostname_or_id(lineage.from);
        Some(format!(
            "the cluster was recovered from {name} at {} while a majority of the managers kept running: \
             {name} discards what was written there as soon as it reaches the manager that orders writes",
            lineage.since
        ))
    }
}

/// Returns whether this node may still follow a lineage. A restored backup is not pending, as it may be ignored
/// indefinitely.
fn is_pending(store: &Store, lineage: &Lineage, decision: LineageDecision) -> bool {
    decision == LineageDecision::Wait && store.node(lineage.from).is_some()
}

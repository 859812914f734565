//! Decides whether this node goes over to a later lineage that began without it.
//!
//! `shoal recover` begins a new lineage, which everyone follows: see `replica/lineage.rs`. That is the way back if a
//! majority of the voters is lost. But it may also be typed on a manager that is only cut off, while a majority goes
//! on. Such a lineage is *stray*. Who has a part in that majority does not follow, but has the cluster go on in a
//! lineage of its own, which is later than the stray one. So the recovered side comes back in the same way as anyone
//! who was away, and no restart, clock or old disk can revive the stray lineage. To lose no write, the voters first
//! shrink to the manager that orders writes. Then it alone can begin that lineage; the others follow and vote again.
//!
//! `shoal init --restore` begins a new lineage on a machine that the cluster does not list. If all managers are lost,
//! that is the way back, and what is left of the cluster follows. But people also try their backups, and some day such
//! a machine gets a cable. Who has heard a majority of its voters lately ignores that machine, and operators are told.
//!
//! Knows by `continuity.rs` whether a majority went on.
//!
//! The cluster has a single voter for some 0.3 s. So that the majority can meet first, a node that comes back alone
//! waits up to 10 s before it follows a recovered manager.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::lease::VoterSet;
use shoal_protocol::lineage::Lineage;
use shoal_protocol::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::value::{NodeStatus, STRAYS_MAX, Value};
use shoal_protocol::{Key, NodeId, Now, Time, WallTime};

use super::quorum_continuity::Continuity;
use crate::clock_skew::Clocks;
use crate::store::Store;

/// Time after which a new lineage is asked for again, if the shells failed to begin it.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The lineages that this node does not follow, at least for now.
#[derive(Debug, Default)]
pub(crate) struct Strays {
    continuity: Continuity,
    /// The connected nodes that have such a state, with its lineage.
    ignored: BTreeMap<NodeId, Lineage>,
    /// The lineages of which this node's majority had no part, until the cluster has gone on in a later one.
    proven: BTreeSet<u64>,
    /// The stray lineages that connected nodes report. A daemon that restarts learns of them in this way.
    said: BTreeMap<NodeId, BTreeSet<u64>>,
    /// True while this node may go over to another manager's lineage in a moment.
    is_undecided: bool,
    ask_again: Time,
}

/// What this node does about a later lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Course {
    /// It takes that state over.
    Follow,
    /// It keeps its own state for now, as it may hear a majority soon.
    Wait,
    /// It keeps its own state, because a majority went on all the time.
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

impl Strays {
    pub(crate) fn new(me: NodeId, restarted: bool, store: &Store, now: Now) -> Self {
        Self { continuity: Continuity::new(me, restarted, store, now), ..Self::default() }
    }

    /// Returns whether a message of a node counts. Those that only tell whether the node is there do in any case.
    pub(crate) fn is_ignored(&self, from: NodeId, message: &PeerMessage) -> bool {
        let is_about_state = !matches!(
            message,
            PeerMessage::Ping { .. }
                | PeerMessage::Pong { .. }
                | PeerMessage::Probe { .. }
                | PeerMessage::Probed { .. }
                | PeerMessage::Farewell { .. }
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
        self.continuity.heard(node, status.quorum_since);
        self.said.insert(node, status.strays.clone());
    }

    /// Returns the start of the current period with a majority, for this node's status; 0 if there is none.
    pub(crate) fn quorum_since(&self) -> WallTime {
        self.continuity.name()
    }

    /// Tracks the majority on a worker, which stays with most of the voters.
    pub(crate) fn track_as_worker(&mut self, voters: &VoterSet, is_alive: impl Fn(NodeId) -> bool, now: Now) {
        self.continuity.update_worker(voters, |voter| is_alive(voter) && !self.ignored.contains_key(&voter), now);
    }

    /// Tracks the majority on a manager, to which `answering` voters respond.
    pub(crate) fn track_as_manager(
        &mut self,
        store: &Store,
        clocks: &Clocks,
        has_quorum: bool,
        answering: usize,
        now: Now,
    ) {
        let clock_of = |node| (!self.ignored.contains_key(&node)).then(|| clocks.time_of(node, now.wall));
        self.continuity.update_manager(store, has_quorum, answering, clock_of, now);
    }

    /// Returns whether this node may go over to a later lineage in a moment. Until it knows, a daemon that has just
    /// started starts no task, as that may have been replaced long ago.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided
    }

    /// Forgets a node that is not connected any more.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.ignored.remove(&node);
        self.said.remove(&node);
        self.continuity.forget(node);
    }

    /// Returns whether the records of a manager belong to a lineage that this node does not follow. The record of the
    /// lineage comes first.
    pub(crate) fn declines(
        &mut self,
        from: NodeId,
        records: &[Record],
        store: &Store,
        clocks: &Clocks,
        role: LocalRole,
        now: Now,
    ) -> bool {
        let present = store.lineage_id();
        let is_later = |record: &&Record| record.key == Key::Lineage && record.stamp.lineage > present;
        let Some(Ok(Some(Value::Lineage(lineage)))) = records.first().filter(is_later).map(Value::open) else {
            return false;
        };
        let course = self.course(&lineage, store, clocks, role, now);
        if course == Course::Follow {
            return false;
        }
        tracing::warn!(node = %from, recovered = %lineage.since, by = %lineage.from, ?course, "does not follow a later lineage");
        self.is_undecided |= is_open(store, &lineage, course);
        self.ignored.insert(from, lineage);
        true
    }

    fn course(&self, lineage: &Lineage, store: &Store, clocks: &Clocks, role: LocalRole, now: Now) -> Course {
        let continuity = &self.continuity;
        let mine = store.lineage_id();
        let is_successor = lineage.is_against(mine) || lineage.has_majority_of(mine);
        // A node without a state of its own has nothing to give up.
        if store.cluster().is_none() || lineage.id <= mine || is_successor {
            return Course::Follow;
        }
        if store.node(lineage.from).is_none() || role == LocalRole::Worker {
            return if continuity.has_voters(now.time) { Course::Wait } else { Course::Follow };
        }
        if continuity.name().0 == 0 {
            return if continuity.may_last(now.time) { Course::Wait } else { Course::Follow };
        }
        // A manager that was away when the majority came together has no part in its name. Then the time of the
        // recovery decides, by that manager's own clock.
        let clock = clocks.time_of(lineage.from, now.wall);
        let is_younger = lineage.since <= clock && clock.since(lineage.since) < continuity.age(now.time);
        // A single voter needs nobody for a majority, so the other managers may not have said yet that they went on.
        let is_alone = role == LocalRole::OnlyVoter;
        let of_majority = self.said.iter().filter(|(node, _)| continuity.has_seen(**node));
        let is_known = of_majority.flat_map(|(_, strays)| strays).any(|stray| *stray == lineage.id);
        match is_known || continuity.has_seen(lineage.from) || is_younger {
            true => Course::Stay,
            false if is_alone && continuity.is_new(now.time) => Course::Wait,
            false => Course::Follow,
        }
    }

    /// Decides again about the ignored lineages, and calls `follow` for each peer whose state is now accepted. Returns
    /// whether the set of stray lineages changed.
    pub(crate) fn review(
        &mut self,
        store: &Store,
        clocks: &Clocks,
        role: LocalRole,
        now: Now,
        mut follow: impl FnMut(NodeId),
    ) -> bool {
        let mine = store.lineage_id();
        let before = self.proven.clone();
        self.proven.retain(|stray| *stray > mine);
        self.is_undecided = false;
        for (node, lineage) in std::mem::take(&mut self.ignored) {
            let course = self.course(&lineage, store, clocks, role, now);
            self.is_undecided |= is_open(store, &lineage, course);
            match course {
                Course::Follow => {
                    follow(node);
                    continue;
                }
                Course::Wait => {}
                Course::Stay => drop(self.proven.insert(lineage.id)),
            }
            self.ignored.insert(node, lineage);
        }
        if self.continuity.name().0 == 0 {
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
        let is_due = !self.proven.is_empty() && self.ask_again <= now;
        if is_due {
            self.ask_again = now + ASK_AGAIN_AFTER;
        }
        is_due
    }

    /// Returns the messages for operators about lineages that this node does not follow.
    pub(crate) fn warnings(&self, store: &Store) -> impl Iterator<Item = String> {
        let lineages: BTreeMap<u64, &Lineage> = self.ignored.values().map(|it| (it.id, it)).collect();
        lineages.into_values().filter_map(|lineage| {
            if store.node(lineage.from).is_none() {
                return Some(format!(
                    "a backup of this cluster was restored at {} on a machine that is connected now (node {}); this cluster \
                     lives and keeps its own state: stop shoald there, or run 'shoal leave --force'",
                    lineage.since, lineage.from
                ));
            }
            let name = store.hostname_or_id(lineage.from);
            self.proven.contains(&lineage.id).then(|| {
                format!(
                    "the cluster was recovered from {name} at {} while a majority of the managers went on: {name} gives up what \
                     was written there as soon as it reaches the manager that orders writes",
                    lineage.since
                )
            })
        })
    }
}

/// Returns whether this node may still follow a lineage. It waits for ever beside a restored backup.
fn is_open(store: &Store, lineage: &Lineage, course: Course) -> bool {
    course == Course::Wait && store.node(lineage.from).is_some()
}

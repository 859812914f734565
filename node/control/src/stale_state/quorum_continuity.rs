//! Knows whether a majority of the voters has gone on without a gap, and since when.
//!
//! Each such time has a name: the moment at which it began, by the clock of the manager that noticed it first. Managers
//! report the name in their statuses. So a daemon that restarts learns from the others that their majority went on
//! meanwhile, and the last status of a manager that is away tells whether it was a part of it. No clock has to be right
//! for that.
//!
//! A cluster that was recovered from a minority has all of its voters at once, as there is only one. That is no
//! majority yet: it has to reach most of the managers first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::lease::VoterSet;
use shoal_protocol::lineage::Lineage;
use shoal_protocol::token::Role;
use shoal_protocol::{NodeId, Now, Time, WallTime};

use crate::store::Store;

/// Longest time without a majority that is no gap. Longer than voters need after a restart of all nodes.
const GAP_MAX: Duration = Duration::from_secs(10);

/// Time in which a node that has just found a majority hears from its managers whether they went on all the time.
const HEARD_WITHIN: Duration = Duration::from_secs(3);

/// The time for which a majority has gone on, as this node knows it.
#[derive(Debug, Default)]
pub(super) struct Continuity {
    /// Its name; 0 if there is no majority, or none yet.
    name: WallTime,
    /// A moment, and how long it had lasted by then.
    lasted: (Time, Duration),
    /// The last time at which there was a majority, and the last time at which the voters at least had one. The start
    /// of the daemon counts as such a time.
    whole_at: Option<Time>,
    voters_at: Option<Time>,
    /// The managers that were a part of it at any time.
    members: BTreeSet<NodeId>,
    /// The time at which this node found it.
    found_at: Time,
    /// The names that connected nodes have said over their present connections. What is on disk may be out of date.
    said: BTreeMap<NodeId, WallTime>,
}

impl Continuity {
    /// A node that began a lineage for a majority was a part of that until now.
    pub(super) fn new(me: NodeId, restarted: bool, store: &Store, now: Now) -> Self {
        let is_successor = !restarted && store.lineage().is_some_and(Lineage::is_of_majority);
        let name = store.node_status(me).filter(|_| is_successor).map(|status| status.quorum_since);
        let name = name.unwrap_or_default();
        Self { name, lasted: (now.time, now.wall.since(name)), ..Self::default() }
    }

    /// Returns the name of the present time with a majority; 0 if there is none.
    pub(super) fn name(&self) -> WallTime {
        self.name
    }

    /// Returns whether a node was a part of the majority at any time since that came together.
    pub(super) fn has_seen(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Notes the name that a node reports.
    pub(super) fn heard(&mut self, node: NodeId, name: WallTime) {
        self.said.insert(node, name);
    }

    /// Forgets a node that is not connected any more.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.said.remove(&node);
    }

    /// Returns whether another manager may still say that the majority has gone on for longer than this node knows.
    pub(super) fn is_new(&self, now: Time) -> bool {
        now.since(self.found_at) < HEARD_WITHIN
    }

    /// Returns for how long the majority has gone on.
    pub(super) fn age(&self, now: Time) -> Duration {
        self.lasted.1 + now.since(self.lasted.0)
    }

    /// Returns whether there may still be a majority, or be one again in a moment.
    pub(super) fn may_last(&self, now: Time) -> bool {
        is_recent(self.whole_at, now)
    }

    /// Returns the same of the voters alone, who may be a single manager from which the cluster was recovered.
    pub(super) fn has_voters(&self, now: Time) -> bool {
        is_recent(self.voters_at, now)
    }

    /// Updates a worker, which only knows which of the voters are present.
    pub(super) fn update_worker(&mut self, voters: &VoterSet, is_present: impl Fn(NodeId) -> bool, now: Now) {
        let present = voters.members.iter().filter(|voter| is_present(**voter)).count();
        self.tick(present >= voters.majority(), false, &[], now);
    }

    /// Updates a manager, to which `answering` voters respond. `clock_of` returns the time on a peer's clock, or `None`
    /// if the peer's report is to be ignored.
    pub(super) fn update_manager(
        &mut self,
        store: &Store,
        has_quorum: bool,
        answering: usize,
        clock_of: impl Fn(NodeId) -> Option<WallTime>,
        now: Now,
    ) {
        let managers = || store.nodes().filter(|(_, _, spec)| spec.role == Role::Manager).map(|(node, ..)| node);
        // A manager that is merely alive may follow another lineage. A voter that responds does not.
        let do_most_vote = || answering * 2 > managers().count();
        let whole = has_quorum && (store.lineage().is_none_or(Lineage::is_of_majority) || do_most_vote());
        let said: Vec<_> = self.said.iter().filter_map(|(node, name)| Some((*name, clock_of(*node)?))).collect();
        self.tick(has_quorum, whole, &said, now);
        if self.name != WallTime(0) {
            let is_member =
                |node: &NodeId| store.node_status(*node).is_some_and(|status| status.quorum_since == self.name);
            self.members.extend(managers().filter(is_member));
        }
    }

    /// Notes whether the voters have a majority, and whether it is one of the managers as well. `said` are the names
    /// that other managers report, each with the time by its clock.
    fn tick(&mut self, voters: bool, whole: bool, said: &[(WallTime, WallTime)], now: Now) {
        let start = |at: Option<Time>| if at.is_none() { Some(now.time) } else { at };
        self.voters_at = if voters { Some(now.time) } else { start(self.voters_at) };
        self.whole_at = if whole { Some(now.time) } else { start(self.whole_at) };
        if !self.may_last(now.time) {
            (self.name, self.members) = (WallTime(0), BTreeSet::new());
        }
        if !whole {
            return;
        }
        // The earliest name counts, so that all agree on one soon.
        let earliest = said.iter().filter(|(name, _)| *name != WallTime(0)).min();
        match earliest {
            Some(&(name, clock)) if self.name == WallTime(0) || name < self.name => {
                self.begin(name, clock.since(name), now.time);
            }
            None if self.name == WallTime(0) => self.begin(now.wall.max(WallTime(1)), Duration::ZERO, now.time),
            Some(_) | None => {}
        }
    }

    fn begin(&mut self, name: WallTime, age: Duration, now: Time) {
        let is_found = self.name == WallTime(0);
        let known = if is_found { Duration::ZERO } else { self.age(now) };
        self.found_at = if is_found { now } else { self.found_at };
        (self.name, self.members, self.lasted) = (name, BTreeSet::new(), (now, age.max(known)));
    }
}

fn is_recent(at: Option<Time>, now: Time) -> bool {
    at.is_none_or(|at| now.since(at) < GAP_MAX)
}

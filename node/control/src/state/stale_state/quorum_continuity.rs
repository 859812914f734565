//! Tracks since when the cluster has had a quorum without interruption.
//!
//! Each such period is identified by its start time, on the clock of the manager that noticed it first. Managers report
//! that time in their statuses. So a restarted daemon learns that the majority stayed alive meanwhile, and the last
//! status of an absent manager shows whether it took part. This does not need correct clocks.
//!
//! A cluster that was recovered from a minority has a quorum at once, as it has only one voter. That counts as a
//! majority only when it reaches most of the managers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::{NodeId, Now, Time, WallTime};

use crate::state::store::Store;

/// Longest loss of the majority that does not end the period. Voters need less after a restart of all nodes.
const GAP_MAX: Duration = Duration::from_secs(10);

/// How long a node that has just found a majority waits for other managers to report an earlier start.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The current period with a majority, as this node knows it.
#[derive(Debug, Default)]
pub(super) struct QuorumContinuity {
    /// The start time that identifies the period; 0 if there is no majority.
    since: WallTime,
    /// A local time, and the age of the period at that time.
    age_at: (Time, Duration),
    /// The last times with a majority of the managers, and with a quorum of the voters. Both begin at the daemon's
    /// start.
    majority_at: Option<Time>,
    quorum_at: Option<Time>,
    /// The managers that took part in the period at any time.
    members: BTreeSet<NodeId>,
    /// The time at which this node learned of the period.
    found_at: Time,
    /// The start times that peers have reported on their current connections. Stored statuses may be out of date.
    reported: BTreeMap<NodeId, WallTime>,
}

impl QuorumContinuity {
    /// Creates a tracker. A node that has just started a lineage for a live majority continues that majority's period.
    pub(super) fn new(me: NodeId, restarted: bool, store: &Store, now: Now) -> Self {
        let is_successor =
            !restarted && store.lineage().is_some_and(Lineage::is_started_by_majority);
        let since = match store.node_status(me) {
            Some(status) if is_successor => status.quorum_since,
            Some(_) | None => WallTime(0),
        };

        Self {
            since,
            age_at: (now.time, now.wall.since(since)),
            ..Self::default()
        }
    }

    /// Returns the start time of the current period; 0 if there is no majority.
    pub(super) fn since(&self) -> WallTime {
        self.since
    }

    /// Returns whether a node was part of the majority at any time in the current period.
    pub(super) fn had_member(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Records the start time that a peer reports.
    pub(super) fn handle_report(&mut self, node: NodeId, since: WallTime) {
        self.reported.insert(node, since);
    }

    /// Forgets a node that has disconnected.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.reported.remove(&node);
    }

    /// Returns whether another manager may still report an earlier start.
    pub(super) fn is_new(&self, now: Time) -> bool {
        now.since(self.found_at) < REPORT_TIMEOUT
    }

    /// Returns the age of the period.
    pub(super) fn age(&self, now: Time) -> Duration {
        self.age_at.1 + now.since(self.age_at.0)
    }

    /// Returns whether there was a majority within [`GAP_MAX`].
    pub(super) fn has_recent_majority(&self, now: Time) -> bool {
        is_recent(self.majority_at, now)
    }

    /// Returns whether the voters had a quorum within [`GAP_MAX`]. After a recovery they may be a single manager.
    pub(super) fn has_recent_quorum(&self, now: Time) -> bool {
        is_recent(self.quorum_at, now)
    }

    /// Updates a worker, which only knows which of the voters are present.
    pub(super) fn update_worker(
        &mut self,
        voters: &VoterSet,
        is_present: impl Fn(NodeId) -> bool,
        now: Now,
    ) {
        let present = voters
            .members
            .iter()
            .filter(|voter| is_present(**voter))
            .count();
        self.tick(present >= voters.majority(), false, &[], now);
    }

    /// Updates a manager, to which `responding` voters respond. `clock_of` returns the time on a peer's clock, or
    /// `None` if the peer's report is to be ignored.
    pub(super) fn update_manager(
        &mut self,
        store: &Store,
        has_quorum: bool,
        responding: usize,
        clock_of: impl Fn(NodeId) -> Option<WallTime>,
        now: Now,
    ) {
        // A manager that is merely alive may follow another lineage. A voter that responds does not.
        let has_majority = has_quorum
            && (store.lineage().is_none_or(Lineage::is_started_by_majority)
                || responding * 2 > managers(store).count());
        let reported: Vec<_> = self
            .reported
            .iter()
            .filter_map(|(node, since)| Some((*since, clock_of(*node)?)))
            .collect();
        self.tick(has_quorum, has_majority, &reported, now);

        if self.since == WallTime(0) {
            return;
        }
        for node in managers(store) {
            if let Some(status) = store.node_status(node)
                && status.quorum_since == self.since
            {
                self.members.insert(node);
            }
        }
    }

    /// Records whether the voters have a quorum, and whether it is also a majority of the managers. `reported` has the
    /// start time that each peer reports, with the current time on its clock.
    fn tick(
        &mut self,
        has_quorum: bool,
        has_majority: bool,
        reported: &[(WallTime, WallTime)],
        now: Now,
    ) {
        // The first tick counts as well, which gives a daemon that has just started `GAP_MAX` to find the others.
        if has_quorum || self.quorum_at.is_none() {
            self.quorum_at = Some(now.time);
        }
        if has_majority || self.majority_at.is_none() {
            self.majority_at = Some(now.time);
        }

        if !self.has_recent_majority(now.time) {
            self.since = WallTime(0);
            self.members = BTreeSet::new();
        }
        if !has_majority {
            return;
        }

        // The earliest start wins, so that all managers converge on one.
        let earliest = reported
            .iter()
            .filter(|(since, _)| *since != WallTime(0))
            .min();
        match earliest {
            Some(&(since, clock)) if self.since == WallTime(0) || since < self.since => {
                self.begin(since, clock.since(since), now.time);
            }
            None if self.since == WallTime(0) => {
                // 0 stands for no period, so it cannot be a start time.
                self.begin(now.wall.max(WallTime(1)), Duration::ZERO, now.time)
            }
            Some(_) | None => {}
        }
    }

    /// Begins a period, or moves the start of the current one back. Its age never decreases.
    fn begin(&mut self, since: WallTime, age: Duration, now: Time) {
        let previous_age = if self.since == WallTime(0) {
            self.found_at = now;
            Duration::ZERO
        } else {
            self.age(now)
        };

        self.since = since;
        self.members = BTreeSet::new();
        self.age_at = (now, age.max(previous_age));
    }
}

fn managers(store: &Store) -> impl Iterator<Item = NodeId> {
    store
        .nodes()
        .filter(|(_, _, spec)| spec.role == Role::Manager)
        .map(|(node, ..)| node)
}

fn is_recent(at: Option<Time>, now: Time) -> bool {
    at.is_none_or(|at| now.since(at) < GAP_MAX)
}

//! Catch-up: tracks whose state this node has to merge before it may act. After a start that is a majority of the
//! voters; before it votes in a new voter set, the previous voters.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::peer::lease::{SetVersion, VoterSet};
use shoal_protocol::{NodeId, Time};
use tracing::debug;

use super::replica::Replica;
use super::sync_sessions::SyncSessions;
use crate::core::catalog::quorum_read::QuorumRead;
use crate::core::event::SpaceNeeded;
use crate::core::outbox::{AfterPersist, Outbox};
use crate::state::catalog::TakeoverStep;

/// The node's progress in merging the states that it needs.
#[derive(Debug)]
pub(crate) struct CatchUp {
    me: NodeId,
    /// Managers whose records this node has fully merged since its start. Only used until `is_synced`.
    compared: BTreeSet<NodeId>,
    is_synced: bool,
    joining: BTreeMap<SetVersion, Joining>,
}

/// A voter set that this node joins once it has merged the state of enough members of the previous set.
#[derive(Debug)]
struct Joining {
    /// Anti-entropy sessions with this ID or a higher one count.
    session_id: u64,
    from: BTreeSet<NodeId>,
    need: usize,
    done: BTreeSet<NodeId>,
    /// The other nodes' reports of their catalog histories.
    read: QuorumRead,
}

impl Joining {
    /// Returns whether this node has merged the state of enough nodes.
    fn is_complete(&self) -> bool {
        self.from.intersection(&self.done).count() >= self.need
    }
}

impl CatchUp {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            compared: BTreeSet::new(),
            is_synced: false,
            joining: BTreeMap::new(),
        }
    }

    /// Returns whether this node has everything that a majority of the voters had when it started. Before that, it
    /// cannot know which tasks on its disk were replaced, or whether anything is no longer wanted.
    pub(crate) fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Records that this node has the state of a majority, which it needed in order to use a lease.
    pub(crate) fn set_synced(&mut self) {
        self.is_synced = true;
    }

    /// Returns whether nothing is left to merge.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_synced && self.joining.is_empty()
    }

    /// Requests a sync with each of the connected `managers` whose state this node still needs after its start.
    pub(crate) fn request_syncs(
        &mut self,
        managers: &BTreeSet<NodeId>,
        voters: Option<&VoterSet>,
        sessions: &mut SyncSessions,
    ) {
        if !self.is_synced {
            for manager in managers.difference(&self.compared) {
                sessions.request(*manager);
            }
        }
        self.check(voters);
    }

    /// Checks again whether this node has compared its records with a majority of the voters, as the voters may have
    /// changed.
    ///
    /// One manager is not enough: after a power failure of all machines, its disk may be as far behind as this one.
    /// Slots are persisted in the background, so even a majority may lack the most recent ones.
    fn check(&mut self, voters: Option<&VoterSet>) {
        if self.is_synced || self.compared.is_empty() {
            return;
        }

        self.is_synced = voters.is_none_or(|voters| {
            let compared = voters
                .members
                .iter()
                .filter(|voter| **voter == self.me || self.compared.contains(voter));
            compared.count() >= voters.majority()
        });
    }

    /// Records that this node has everything that another node had when the session with this ID began.
    pub(crate) fn handle_synced(
        &mut self,
        node: NodeId,
        session_id: u64,
        is_manager: bool,
        voters: Option<&VoterSet>,
    ) {
        // A worker may send only its own statuses, so a sync with one says nothing about the desired state.
        if !self.is_synced && is_manager {
            self.compared.insert(node);
            self.check(voters);
        }

        for joining in self.joining.values_mut() {
            // A session that began before the join may have missed the last writes under the previous voters.
            if joining.session_id <= session_id {
                joining.done.insert(node);
            }
        }
    }

    /// Begins to merge the state of `need` of the nodes `from`, before this node votes under the set `version`. They
    /// are members of the previous set, or a single voter that has already merged their state.
    pub(crate) fn join(
        &mut self,
        version: SetVersion,
        from: BTreeSet<NodeId>,
        need: usize,
        read: QuorumRead,
        sessions: &mut SyncSessions,
    ) {
        let session_id = sessions.next_session_id();
        for node in from.iter().filter(|node| **node != self.me) {
            sessions.request(*node);
        }

        match self.joining.get_mut(&version) {
            // Earlier sessions count only for the same `need` and while all nodes asked before are still in the
            // list. A single voter that is enough alone may have learned of more since.
            Some(joining) if joining.need == need && joining.from.is_subset(&from) => {
                joining.from = from
            }
            Some(_) | None => {
                let joining = Joining {
                    session_id,
                    from,
                    need,
                    done: BTreeSet::from([self.me]),
                    read,
                };
                self.joining.insert(version, joining);
            }
        }
    }

    /// Adds a node's report if it belongs to one of the quorum reads.
    pub(crate) fn handle_report(&mut self, from: NodeId, number: u64, report: &HistoryReport) {
        for joining in self.joining.values_mut() {
            joining.read.handle_report(from, number, report);
        }
    }

    /// Makes this node a voter of a new set once it has everything that the previous voters had, and that is on its
    /// disk. Sets older than `current` are dropped.
    pub(crate) fn become_voter(
        &mut self,
        current: SetVersion,
        replica: &mut Replica,
        sessions: &mut SyncSessions,
        outbox: &mut Outbox,
        now: Time,
    ) {
        for (version, mut joining) in std::mem::take(&mut self.joining).split_off(&current) {
            // This node's own report counts in addition to the `need` others, because it may have been a voter before.
            let from: Vec<NodeId> = joining.from.iter().copied().chain([self.me]).collect();
            let asked = (&from[..], joining.need + 1);
            let next = joining.read.advance(asked, replica, sessions, outbox, now);

            if joining.is_complete()
                && let TakeoverStep::Finish(candidate) = next
            {
                debug!(
                    version,
                    "caught up with the previous voters; persisting their state before voting"
                );
                replica.inherit(candidate, outbox);
                outbox.persist_now(AfterPersist::Vote { version }, SpaceNeeded::ForRecords);
            } else {
                self.joining.insert(version, joining);
            }
        }
    }
}

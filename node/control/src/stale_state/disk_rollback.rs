//! Notices that this node has forgotten something: its disk is an earlier copy, as a restored virtual machine has it,
//! or another daemon runs with a copy of its disk.
//!
//! Each start has a number, which is on disk before anything else happens, and in the stamps of this node's own
//! records. So nobody knows of a later start than the disk does, unless the disk is not the one of that start. A node
//! that starts again promises nothing, neither as a voter nor to users, until it has heard from a majority of the
//! voters. Its first status has the lowest stamp of the start, so that it replaces no status from a forgotten start
//! with the same number.
//!
//! Does not know what was forgotten: [`crate::lease`] has the node vote again only under voters that were chosen since.
//!
//! If a yet later start answers, another machine has this node's identity: this node does not vote, and names the
//! other.

use std::time::Duration;

use shoal_protocol::lease::VoterSet;
use shoal_protocol::{Key, NodeId, Stamp, Time};

use super::disk_trust::Recollection;
use crate::store::Store;

/// Time after which a voter takes the next number although it was not started again. A copy that is older than this is
/// noticed even if its original was never started again since.
pub(crate) const RENUMBER_EVERY: Duration = Duration::from_secs(3600);

/// What this node knows of its own past.
#[derive(Debug)]
pub(crate) struct OwnPast {
    me: NodeId,
    memory: Recollection,
    /// The number that is on disk, and whether another one is on its way there.
    saved: u64,
    is_saving: bool,
    /// The time at which the present number was taken.
    since: Time,
    /// True if this node heard of a later start although it had heard from a majority of the voters before.
    was_overtaken: bool,
    /// The machine of that start.
    elsewhere: String,
    /// Never doubts its memory: see [`super::Faults`].
    is_trusting: bool,
}

/// The response to a status that a forgotten start of this node wrote.
#[derive(Debug)]
pub(crate) struct DetectedRollback {
    pub(crate) memory: Recollection,
    /// The incarnation to continue with; `None` if a clone is running, whose records are left to win.
    pub(crate) incarnation: Option<u64>,
}

impl OwnPast {
    /// A node that never ran before has nothing to forget.
    pub(crate) fn new(me: NodeId, incarnation: u64, restarted: bool, is_trusting: bool, now: Time) -> Self {
        let memory = if restarted && !is_trusting { Recollection::Unproven } else { Recollection::Whole };
        Self {
            me,
            memory,
            saved: incarnation,
            is_saving: false,
            since: now,
            was_overtaken: false,
            elsewhere: String::new(),
            is_trusting,
        }
    }

    /// Returns whether this node may still hear of a later start.
    pub(crate) fn is_unproven(&self) -> bool {
        self.memory == Recollection::Unproven
    }

    /// Returns the description for operators, if something was forgotten.
    pub(crate) fn trouble(&self) -> Option<String> {
        match self.memory {
            Recollection::Whole | Recollection::Unproven => None,
            Recollection::Partial => Some(
                "this node's data directory is an earlier copy: it votes again once it has caught up with the other voters".to_owned(),
            ),
            Recollection::Shared => Some(format!(
                "another daemon runs with a copy of this node's data directory, on {}: end one of the two for good, then restart \
                 the other; until then this node does not vote",
                self.elsewhere
            )),
        }
    }

    /// Trusts the disk once a majority of the voters knows of no later start. `is_synced` tells that this node has
    /// merged their state. Returns whether the disk became trusted.
    pub(crate) fn verify(&mut self, voters: &VoterSet, is_synced: bool) -> bool {
        let is_verified = self.is_unproven() && (voters.members == [self.me] || is_synced);
        if is_verified {
            self.memory = Recollection::Whole;
        }
        is_verified
    }

    /// Checks whether the store has a newer status of this node than the one that it has `written` last.
    pub(crate) fn detect(
        &mut self,
        store: &Store,
        written: Stamp,
        voters: &VoterSet,
        is_synced: bool,
    ) -> Option<DetectedRollback> {
        let newer = store.stamp(&Key::NodeStatus(self.me)).filter(|stamp| *stamp > written)?;
        self.memory = match self.memory {
            _ if self.is_trusting => return None,
            Recollection::Shared => return None,
            // No other node can know what the only voter granted.
            _ if voters.members == [self.me] => Recollection::Whole,
            // Another machine answers each higher incarnation of this one with a higher one still.
            _ if self.was_overtaken => Recollection::Shared,
            Recollection::Whole | Recollection::Unproven | Recollection::Partial => Recollection::Partial,
        };
        self.was_overtaken |= is_synced;
        if let Some(status) = store.node_status(self.me) {
            let address = status.address.map(|address| format!(" ({address})")).unwrap_or_default();
            self.elsewhere = format!("{}{address}", status.hostname);
        }
        let incarnation = (self.memory != Recollection::Shared).then(|| newer.epoch.saturating_add(1));
        Some(DetectedRollback { memory: self.memory, incarnation })
    }

    /// Returns the incarnation to write to disk now, if any: the `current` one, or periodically the next.
    ///
    /// After a rollback it is written only when this node has caught up and, as a voter, trusts its `leases` again. A
    /// restart before that has to detect the rollback again.
    pub(crate) fn incarnation_to_persist(
        &mut self,
        current: u64,
        voters: &VoterSet,
        leases: Recollection,
        is_synced: bool,
        now: Time,
    ) -> Option<u64> {
        let is_voter = voters.contains(self.me);
        if self.memory == Recollection::Partial && is_synced && (leases == Recollection::Whole || !is_voter) {
            self.memory = Recollection::Whole;
        }
        let is_old = is_voter && now.since(self.since) >= RENUMBER_EVERY;
        let incarnation = current + u64::from(is_old);
        if self.memory != Recollection::Whole || self.is_saving || incarnation <= self.saved {
            return None;
        }
        self.is_saving = true;
        self.since = now;
        Some(incarnation)
    }

    /// Records that an incarnation is on disk.
    pub(crate) fn handle_persisted(&mut self, incarnation: u64) {
        self.is_saving = false;
        self.saved = incarnation;
    }

    /// Records that the incarnation could not be written, so that it is tried again.
    pub(crate) fn handle_persist_failed(&mut self) {
        self.is_saving = false;
    }
}

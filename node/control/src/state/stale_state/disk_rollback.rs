//! Detects a disk rollback, such as a restored snapshot of a virtual machine, and a running clone of this node.
//!
//! Each start has an incarnation, which is written to disk first and appears in the stamps of this node's records. So a
//! peer knows of a later start than the disk only if the disk was rolled back or cloned. A restarted node neither votes
//! nor sends users' writes until it has synced with a majority of the voters. Its first status has the lowest stamp of
//! the incarnation, so that it cannot overwrite the status of a forgotten start with the same incarnation.
//!
//! The detector does not know what was lost. [`super::disk_trust`] describes when the node votes again.
//!
//! If still later incarnations appear, another machine has this node's identity. This node then stops voting and names
//! that machine in a warning.

use std::time::Duration;

use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::{Key, NodeId, Stamp, Time};

use super::disk_trust::DiskTrust;
use crate::faults::{Fault, Faults};
use crate::state::store::Store;

/// Interval at which a running voter increments its incarnation. An older snapshot is detected even if the node was
/// never restarted after it was taken.
pub(crate) const INCARNATION_INTERVAL: Duration = Duration::from_hours(1);

/// Compares this node's incarnation with what its peers know of it.
#[derive(Debug)]
pub(crate) struct RollbackDetector {
    me: NodeId,
    trust: DiskTrust,
    /// The incarnation on disk, and whether a write of another one is in flight.
    persisted: u64,
    is_persisting: bool,
    /// The time at which the current incarnation began.
    since: Time,
    /// True if a later start appeared after this node had synced with a majority of the voters.
    was_overtaken: bool,
    /// The machine of that start.
    clone_host: String,
    faults: Faults,
}

/// The response to a status that a forgotten start of this node wrote.
#[derive(Debug)]
pub(crate) struct DetectedRollback {
    pub(crate) trust: DiskTrust,
    /// The incarnation to continue with; `None` if a clone is running, whose records are allowed to win.
    pub(crate) incarnation: Option<u64>,
}

impl RollbackDetector {
    /// Creates a detector. The disk of a node that never ran before is trusted, as it has nothing to forget.
    pub(crate) fn new(
        me: NodeId,
        incarnation: u64,
        restarted: bool,
        faults: Faults,
        now: Time,
    ) -> Self {
        let trust = if restarted && !faults.has(Fault::NoRollbackDetection) {
            DiskTrust::Unverified
        } else {
            DiskTrust::Trusted
        };

        Self {
            me,
            trust,
            persisted: incarnation,
            is_persisting: false,
            since: now,
            was_overtaken: false,
            clone_host: String::new(),
            faults,
        }
    }

    /// Returns whether the disk has not been verified yet.
    pub(crate) fn is_unverified(&self) -> bool {
        self.trust == DiskTrust::Unverified
    }

    /// Returns a warning if the disk was rolled back or cloned.
    pub(crate) fn warning(&self) -> Option<String> {
        match self.trust {
            DiskTrust::Trusted | DiskTrust::Unverified => None,
            DiskTrust::RolledBack => Some(
                "this node's data directory is an earlier copy: it votes again once it has caught up with the other \
                 voters"
                    .to_owned(),
            ),
            DiskTrust::Cloned => Some(format!(
                "another daemon runs with a copy of this node's data directory, on {}: stop one of them permanently, \
                 then restart the other; until then this node does not vote",
                self.clone_host
            )),
        }
    }

    /// Trusts the disk once a majority of the voters knows of no later start. `is_synced` is true if this node has
    /// merged their state. Returns whether the disk became trusted.
    pub(crate) fn verify(&mut self, voters: &VoterSet, is_synced: bool) -> bool {
        let is_verified = self.is_unverified() && (voters.members == [self.me] || is_synced);
        if is_verified {
            self.trust = DiskTrust::Trusted;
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
        let newer = store
            .stamp(&Key::NodeStatus(self.me))
            .filter(|stamp| *stamp > written)?;

        self.trust = match self.trust {
            _ if self.faults.has(Fault::NoRollbackDetection) => return None,
            DiskTrust::Cloned => return None,
            // No other node can know what the only voter granted.
            _ if voters.members == [self.me] => DiskTrust::Trusted,
            // Another machine responds to each higher incarnation of this one with a still higher one.
            _ if self.was_overtaken => DiskTrust::Cloned,
            DiskTrust::Trusted | DiskTrust::Unverified | DiskTrust::RolledBack => {
                DiskTrust::RolledBack
            }
        };

        // Until this node has synced, peers may reveal several forgotten starts in turn. Those do not indicate a clone.
        self.was_overtaken |= is_synced;
        if let Some(status) = store.node_status(self.me) {
            let address = status
                .address
                .map(|address| format!(" ({address})"))
                .unwrap_or_default();
            self.clone_host = format!("{}{address}", status.hostname);
        }

        let incarnation = (self.trust != DiskTrust::Cloned).then(|| newer.epoch.saturating_add(1));
        Some(DetectedRollback {
            trust: self.trust,
            incarnation,
        })
    }

    /// Returns the incarnation to write to disk now, if any: the `current` one, or periodically the next.
    ///
    /// After a rollback it is written only when this node has caught up and, as a voter, trusts its `leases` again. A
    /// restart before that has to detect the rollback again.
    pub(crate) fn incarnation_to_persist(
        &mut self,
        current: u64,
        voters: &VoterSet,
        leases: DiskTrust,
        is_synced: bool,
        now: Time,
    ) -> Option<u64> {
        let is_voter = voters.contains(self.me);
        if self.trust == DiskTrust::RolledBack
            && is_synced
            && (leases == DiskTrust::Trusted || !is_voter)
        {
            self.trust = DiskTrust::Trusted;
        }

        let is_old = is_voter && now.since(self.since) >= INCARNATION_INTERVAL;
        let incarnation = current + u64::from(is_old);
        if self.trust != DiskTrust::Trusted || self.is_persisting || incarnation <= self.persisted {
            return None;
        }

        self.is_persisting = true;
        self.since = now;
        Some(incarnation)
    }

    /// Records that an incarnation is on disk.
    pub(crate) fn handle_persisted(&mut self, incarnation: u64) {
        self.is_persisting = false;
        self.persisted = incarnation;
    }

    /// Records that the incarnation could not be written, so that it is tried again.
    pub(crate) fn handle_persist_failed(&mut self) {
        self.is_persisting = false;
    }
}

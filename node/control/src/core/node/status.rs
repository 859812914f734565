//! The status that this node reports of itself, and the stamps of its own records.

use shoal_protocol::credentials::token::RoleGrant;
use shoal_protocol::peer::lease::SetVersion;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{Level, Stamp};

use crate::membership::fitness::Fitness;
use crate::state::stale_state::stray_lineages::StrayLineages;

/// This node's own status.
#[derive(Debug)]
pub(crate) struct LocalStatus {
    status: NodeStatus,
    pub(crate) fitness: Fitness,
    /// The voter set under which this node last reported that it is ready to vote; 0 if it is not.
    votes: SetVersion,
    incarnation: u64,
    seq: u64,
    /// The stamp of the last status that was written.
    written: Stamp,
}

impl LocalStatus {
    /// `incarnation` is the number of this start of the daemon.
    pub(crate) fn new(status: NodeStatus, incarnation: u64) -> Self {
        Self {
            status,
            fitness: Fitness::default(),
            votes: 0,
            incarnation,
            seq: 0,
            written: Stamp::default(),
        }
    }

    pub(crate) fn get(&self) -> &NodeStatus {
        &self.status
    }

    /// Replaces the status. Returns whether it differs from the last one.
    pub(crate) fn set(&mut self, status: NodeStatus) -> bool {
        let is_new = self.status != status;
        self.status = status;
        is_new
    }

    /// Returns the voter set that the last report named.
    pub(crate) fn votes(&self) -> SetVersion {
        self.votes
    }

    /// Returns the status to publish, without the fields that the cluster's `level` lacks. `votes` is the voter set in
    /// which this node is ready to vote, and `granted` is what its certificate proves.
    pub(crate) fn report(
        &mut self,
        votes: SetVersion,
        granted: RoleGrant,
        strays: &StrayLineages,
        level: Level,
    ) -> NodeStatus {
        self.votes = votes;
        let mut status = NodeStatus {
            votes,
            granted,
            unfitness: self.fitness.unfitness().cloned(),
            quorum_since: strays.quorum_since(),
            strays: strays.proven(),
            ..self.status.clone()
        };

        if level < Level::UNWRITTEN_VOLUMES {
            status.unwritten_volumes.clear();
        }

        status
    }

    /// Returns the stamp for the next status. While the disk `is_unverified`, the status is written only once, with the
    /// lowest stamp of this incarnation.
    pub(crate) fn status_stamp(&mut self, is_unverified: bool) -> Option<Stamp> {
        // After a disk rollback, peers may have a status of a forgotten start with the same incarnation. Overwriting
        // it would hide the rollback.
        let lowest = Stamp {
            lineage: 0,
            epoch: self.incarnation,
            seq: 0,
        };
        if is_unverified && self.written == lowest {
            return None;
        }

        self.written = if is_unverified {
            lowest
        } else {
            self.next_stamp()
        };
        Some(self.written)
    }

    /// Returns the stamp of the last status that was written.
    pub(crate) fn written(&self) -> Stamp {
        self.written
    }

    /// Returns the incarnation in the stamps of this node's records.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Sets a higher incarnation for the stamps of further records.
    pub(crate) fn set_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
    }

    /// Returns the stamp for the next record that only this node writes.
    pub(crate) fn next_stamp(&mut self) -> Stamp {
        self.seq += 1;
        Stamp {
            lineage: 0,
            epoch: self.incarnation,
            seq: self.seq,
        }
    }
}

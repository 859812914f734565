//! Names of leases and voters, and the messages that grant leases and change the voters.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::{NodeId, ServiceId};

/// Number of shards. A service's identifier decides to which shard it belongs.
pub const SHARDS: u8 = 16;

/// Upper bound on the voters of a cluster.
pub const VOTERS_MAX: usize = 7;

/// Returns the number of voters for a number of managers. It is odd, as one more voter would tolerate no more failures.
pub fn voter_count(managers: usize) -> usize {
    match managers {
        0..=2 => 1,
        3 | 4 => 3,
        5 | 6 => 5,
        _ => VOTERS_MAX,
    }
}

/// Names a lease: the catalog lease, which orders all writes of users, or a shard's lease, which schedules the slots of
/// its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub u8);

impl LeaseId {
    /// The catalog lease: the right to order users' writes.
    pub const CATALOG: LeaseId = LeaseId(0);

    /// Returns every lease, the catalog lease first.
    pub fn all() -> impl Iterator<Item = LeaseId> {
        (0..=SHARDS).map(LeaseId)
    }

    /// Returns the lease of the shard that a service belongs to.
    pub fn of_service(service: ServiceId) -> LeaseId {
        LeaseId(1 + (service.0 % u128::from(SHARDS)) as u8)
    }

    /// Returns the weight of `node` for this lease: of the eligible nodes, the one with the greatest weight should hold
    /// it (rendezvous hashing; Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996).
    ///
    /// Part of the protocol, since all nodes must rank alike: the first 64 bits, big-endian, of the SHA-256 of "shoal
    /// lease rank", the lease's number and the node's ID in little-endian.
    pub fn weight(self, node: NodeId) -> u64 {
        let hash = Sha256::new()
            .chain_update(b"shoal lease rank")
            .chain_update([self.0])
            .chain_update(node.0.to_le_bytes())
            .finalize();
        u64::from_be_bytes(hash[..8].try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns true if the lease exists. An ID from another node may be out of range.
    pub fn is_valid(self) -> bool {
        self.0 <= SHARDS
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("catalog"),
            shard => write!(f, "shard-{}", shard - 1),
        }
    }
}

/// The version of a voter set: the lineage in the upper 64 bits and the number of voter changes in that lineage, from
/// 1, in the lower ones. So a set of a later lineage is newer than all sets of earlier ones.
pub type SetVersion = u128;

/// The nodes whose majority grants leases and makes writes durable.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct VoterSet {
    /// Grows by one with every change. The first set has version 1; 0 means that no set is known.
    pub version: SetVersion,
    /// The voters, sorted, each once, at most [`VOTERS_MAX`].
    pub members: Vec<NodeId>,
    /// The members of the set that this one replaced; a majority of them knows every grant. Empty for the first set.
    pub previous: Vec<NodeId>,
}

impl VoterSet {
    /// Returns the first set of a new cluster.
    pub fn first(node: NodeId) -> Self {
        Self {
            version: 1,
            members: vec![node],
            previous: Vec::new(),
        }
    }

    /// Returns the first set of a later lineage, in which the cluster continues with this node alone.
    pub fn recovered(lineage: u64, node: NodeId) -> Self {
        Self {
            version: SetVersion::from(lineage) << 64 | 1,
            members: vec![node],
            previous: Vec::new(),
        }
    }

    /// Returns the lineage of the set; 0 before the first recovery.
    pub fn lineage(&self) -> u64 {
        (self.version >> 64) as u64
    }

    /// Returns the set that replaces this one with other members.
    pub fn successor(&self, members: impl IntoIterator<Item = NodeId>) -> Self {
        let mut members: Vec<NodeId> = members.into_iter().collect();
        members.sort_unstable();
        members.dedup();
        Self {
            version: self.version + 1,
            members,
            previous: self.members.clone(),
        }
    }

    /// Returns the number of voters that form a majority.
    pub fn majority(&self) -> usize {
        majority(&self.members)
    }

    /// Returns the number of previous voters that form a majority.
    pub fn previous_majority(&self) -> usize {
        majority(&self.previous)
    }

    /// Returns true if `node` is one of the voters.
    pub fn contains(&self, node: NodeId) -> bool {
        self.members.binary_search(&node).is_ok()
    }

    /// Returns true if the set can have been decided. Received sets may contain anything.
    pub fn is_valid(&self) -> bool {
        let has_previous = !self.previous.is_empty();
        let change = self.version as u64;
        (1..u64::MAX).contains(&change)
            && !self.members.is_empty()
            && is_valid_member_list(&self.members)
            && is_valid_member_list(&self.previous)
            && has_previous == (change > 1)
    }
}

fn is_valid_member_list(members: &[NodeId]) -> bool {
    members.len() <= VOTERS_MAX && members.is_sorted_by(|a, b| a < b)
}

fn majority(members: &[NodeId]) -> usize {
    members.len() / 2 + 1
}

/// The ballot of an attempt to agree on the next voters. Source: Lamport, "Paxos Made Simple".
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Number of the attempt; a node increases it when it retries.
    pub round: u64,
    /// The node that makes the attempt.
    pub node: NodeId,
}

/// A voter's knowledge of one lease. Handed to the voters of the next set, so that no grant is forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The granted lease.
    pub lease: LeaseId,
    /// The highest epoch that this voter has granted.
    pub epoch: u64,
    /// The holder; zero if the voter learned of several and cannot tell which of them may use the lease.
    pub holder: NodeId,
    /// Incarnation of the holder.
    pub incarnation: u64,
    /// Milliseconds for which the lease may still be used; 0 if it has expired.
    pub remaining_ms: u64,
}

/// A request to acquire or renew one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The requested lease.
    pub lease: LeaseId,
    /// The epoch that the candidate holds if it renews the lease. Otherwise an epoch above all that it knows.
    pub epoch: u64,
}

/// The release of one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Release {
    /// The released lease.
    pub lease: LeaseId,
    /// Epoch under which the lease was granted or requested.
    pub epoch: u64,
    /// False if the sender never had a majority under that epoch; the voter may then forget the grant.
    pub used: bool,
}

/// A voter's response to one [`LeaseRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Answer {
    /// The lease is granted. Its duration counts from before the candidate sent its request.
    Granted(LeaseRequest),
    /// The lease is not granted: this voter has granted `epoch` to `holder`, or the requested epoch is not above it.
    Refused {
        /// The refused request.
        ask: LeaseRequest,
        /// The highest epoch that this voter has granted.
        epoch: u64,
        /// The node that this epoch was granted to.
        holder: NodeId,
        /// Milliseconds until that grant expires unless it is renewed; 0 if only the requested epoch was too low.
        remaining_ms: u64,
    },
}

/// A lease that is free at a voter, or that will soon be free unless its holder renews it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ExpiringLease {
    /// The expiring lease.
    pub lease: LeaseId,
    /// The highest epoch that the voter has granted; 0 if none.
    pub epoch: u64,
    /// Milliseconds until the voter may grant the lease to another node; 0 if it may at once.
    pub remaining_ms: u64,
}

/// Messages between candidates and voters. All leases travel in one message per peer and tick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseMessage {
    /// Requests leases and releases others. With neither, it only checks whether the voter responds and which leases
    /// are free.
    Request {
        /// Version of the voter set under which the sender counts majorities.
        voters: SetVersion,
        /// Number of the request, echoed in the response. A response to an unknown round is ignored.
        round: u64,
        /// Incarnation of the sender. Leases granted to an earlier incarnation do not belong to it.
        incarnation: u64,
        /// Leases to acquire or renew.
        asks: Vec<LeaseRequest>,
        /// Leases that the sender no longer uses.
        releases: Vec<Release>,
    },
    /// A voter's responses to one request. Those that have to wait for the voter's disk follow in another message of
    /// the same round.
    Answers {
        /// Version of the voter set under which the voter grants.
        voters: SetVersion,
        /// Round of the request.
        round: u64,
        /// False while the voter still collects the grants of the previous voters. It then grants nothing, and
        /// `answers` is empty.
        ready: bool,
        /// At most one response for each requested lease.
        answers: Vec<Answer>,
        /// Every lease that is free or whose renewal is overdue.
        ending: Vec<ExpiringLease>,
    },
    /// Tells the receiver that the sender has just released a lease, so that the receiver can acquire it.
    Handover {
        /// The released lease.
        lease: LeaseId,
        /// The epoch that ended.
        epoch: u64,
    },
    /// Tells the receiver the sender's voter set. Sent if the receiver named another set, or one under which the sender
    /// no longer grants because it accepted a successor. A receiver that knows a newer set responds with
    /// [`LeaseMessage::Decided`].
    StaleVoters {
        /// The newest set that the sender knows to be decided.
        current: VoterSet,
    },
    /// Starts an attempt to agree on the set after `version` (Paxos phase 1a).
    Prepare {
        /// Version of the set to replace.
        version: SetVersion,
        /// Ballot of the attempt.
        ballot: Ballot,
    },
    /// A voter of `version` promises to ignore lower ballots (Paxos phase 1b).
    Promise {
        /// Version of the set to replace.
        version: SetVersion,
        /// Ballot that the promise is for.
        ballot: Ballot,
        /// The set that the voter accepted before, with its ballot; `None` if there is none.
        accepted: Option<(Ballot, VoterSet)>,
    },
    /// Proposes the next set (Paxos phase 2a). A voter that accepts it no longer grants or acknowledges anything under
    /// `version`.
    Accept {
        /// Version of the set to replace.
        version: SetVersion,
        /// Ballot of the attempt.
        ballot: Ballot,
        /// The proposed successor, with version `version + 1`.
        next: VoterSet,
    },
    /// A voter of `version` has accepted the proposal and has it on disk (Paxos phase 2b).
    Accepted {
        /// Version of the set to replace.
        version: SetVersion,
        /// Ballot of the accepted proposal.
        ballot: Ballot,
    },
    /// The voter has promised a higher ballot. The receiver retries with one above it.
    Outbid {
        /// Version of the set to replace.
        version: SetVersion,
        /// The highest ballot that the voter has promised.
        ballot: Ballot,
    },
    /// A new set was decided. Its members fetch the grants of the previous voters before they grant anything.
    Decided(VoterSet),
    /// A member of the set after `version` asks a voter of `version`, or of its own set, for all grants.
    GrantsRequest {
        /// Version of the replaced set.
        version: SetVersion,
    },
    /// All grants of a voter that no longer grants anything under `version`.
    Grants {
        /// Version of the replaced set.
        version: SetVersion,
        /// True if the sender already votes under a later set: then it knows all grants of a majority of the replaced
        /// one.
        is_complete: bool,
        /// The grants, at most one for each lease.
        grants: Vec<Grant>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_part_of_the_protocol() {
        let weights = [0, 1, 16].map(|lease| LeaseId(lease).weight(NodeId(7)));
        assert_eq!(
            weights,
            [
                11353180980408699535,
                2177603846043800198,
                13487590492547892727
            ]
        );
    }

    #[test]
    fn only_sets_that_can_have_been_decided_are_valid() {
        let first = VoterSet::first(NodeId(2));
        let set = |version, members: &[u128], previous: &[u128]| VoterSet {
            version,
            members: members.iter().copied().map(NodeId).collect(),
            previous: previous.iter().copied().map(NodeId).collect(),
        };
        for (name, set, want) in [
            ("the first", first.clone(), true),
            ("after a recovery", VoterSet::recovered(7, NodeId(2)), true),
            (
                "its successor",
                VoterSet::recovered(7, NodeId(2)).successor([1, 2, 3].map(NodeId)),
                true,
            ),
            (
                "its successor",
                first.successor([3, 1, 2, 3].map(NodeId)),
                true,
            ),
            ("unknown", VoterSet::default(), false),
            ("nobody", set(2, &[], &[1]), false),
            ("unsorted", set(2, &[2, 1], &[1]), false),
            ("twice the same", set(2, &[1, 1], &[1]), false),
            ("too many", set(2, &[1, 2, 3, 4, 5, 6, 7, 8], &[1]), false),
            ("without a past", set(2, &[1], &[]), false),
            ("first with a past", set(1, &[1], &[1]), false),
        ] {
            assert_eq!(set.is_valid(), want, "{name}");
        }
    }
}

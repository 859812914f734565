//! Messages between two members of a cluster: one ordered stream of frames in each direction.
//!
//! Two nodes negotiate the highest level that both support when their stream opens. Messages of a higher level are not
//! sent on that stream.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::NodeId;
use crate::level::Level;
use crate::peer::catalog::{Ballot, HistoryReport, Position, Proposal, RequestNumber};
use crate::peer::fence::FenceMessage;
use crate::peer::lease::{LeaseId, LeaseMessage, SetVersion};
use crate::record::{Key, Record, Stamp};
use crate::time::WallTime;
use crate::write::{Write, WriteError, Written};

/// Upper bound on the records in one message. The size of a frame limits them as well.
pub const RECORDS_MAX: usize = 4096;

/// Number of buckets that the digest of the replicated state is divided into.
pub const BUCKETS: usize = 256;

impl Key {
    /// Returns the digest bucket of this key, below [`BUCKETS`]. The same on every node and in every version.
    pub fn bucket(&self) -> u16 {
        let hash = Sha256::digest(self.canonical());
        u16::from_le_bytes([hash[0], hash[1]]) % BUCKETS as u16
    }
}

/// A message between two nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Checks that the receiver is alive. The receiver responds immediately.
    Ping {
        /// Root digest of the sender's replicated state, by which both nodes detect a difference.
        digest: u128,
        /// The sender's wall clock, which the receiver compares with its own; 0 from versions that do not send it.
        clock: WallTime,
    },
    /// The response to a ping.
    Pong {
        /// Root digest of the sender's replicated state.
        digest: u128,
    },
    /// A frame of the chitchat library, passed on without decoding.
    Gossip(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Requests and grants of leases, and changes of voters.
    Lease(LeaseMessage),
    /// Records that their author has just written.
    Delta(Vec<Record>),
    /// Anti-entropy: repair of differences between two nodes' replicated states.
    Sync(SyncMessage),
    /// The holder of the catalog lease asks a voter to store a proposal.
    Append(Append),
    /// The voter's response to [`PeerMessage::Append`].
    Appended(Appended),
    /// A manager forwards a write to the holder of the catalog lease.
    Write {
        /// The manager that accepted the write from a user: the sender, or a manager that cannot reach the holder and
        /// sent the write through the sender.
        node: NodeId,
        /// Request ID; the same for each retry.
        request: RequestNumber,
        /// Epoch of the catalog lease, as the sender knows it. A holder under another epoch returns the request.
        epoch: u64,
        /// The requested write.
        write: Write,
    },
    /// The holder's response to a forwarded write.
    WriteReply {
        /// The manager that accepted the write. Any other node that receives this response forwards it to that manager.
        node: NodeId,
        /// Request ID as it was sent. It includes the incarnation, because a restarted manager counts from 1 again.
        request: RequestNumber,
        /// Epoch in the request. A response for an earlier epoch says nothing about a retry that was sent since.
        epoch: u64,
        /// `None` if this node did nothing because it does not hold the lease under that epoch; the manager then has to
        /// ask another node.
        result: Option<Result<Written, WriteError>>,
    },
    /// Asks the receiver to dial a suspected node on a new connection and to report whether it responds.
    Probe {
        /// Number of the request, echoed in the response.
        request: u64,
        /// The suspected node.
        target: NodeId,
    },
    /// The result of a probe.
    Probed {
        /// Number of the request.
        request: u64,
        /// The suspected node.
        target: NodeId,
        /// True if the node responded on a new connection.
        alive: bool,
    },
    /// The holder of a lease wants to delete these tombstones and asks whether the receiver has them on disk.
    Tombstones {
        /// Key and stamp of each tombstone.
        asked: Vec<(Key, Stamp)>,
    },
    /// The tombstones that the sender has on disk.
    TombstonesHeld {
        /// Key and stamp of each tombstone.
        held: Vec<(Key, Stamp)>,
    },
    /// Announces that the sender is about to stop.
    Departure {
        /// True if it will be back within 30 s and keeps its tasks; false if it leaves the cluster.
        restarting: bool,
    },
    /// Tells the receiver that it was removed from the cluster and has to stop its tasks.
    Removed,
    /// Announces a decided write of the catalog.
    Decided {
        /// Position of the write before it.
        after: Position,
        /// Position of the write.
        at: Position,
        /// The records that the write changed.
        records: Vec<Record>,
    },
    /// Asks how much of the catalog's history the receiver has. Sent by a new holder of the catalog lease to the voters
    /// that granted it, and by a new voter to the voters that were replaced.
    ReportRequest {
        /// Number of the request, echoed in the response.
        round: u64,
    },
    /// The response to [`PeerMessage::ReportRequest`].
    Reported {
        /// Number of the request.
        round: u64,
        /// The sender's last applied write and its pending proposal.
        report: HistoryReport,
    },
    /// Tells a node of a large cluster that another one, which the sender monitors closely, has stopped responding.
    Silent {
        /// The suspected node.
        node: NodeId,
    },
    /// A spoke subscribes to the statuses and the health of the other nodes at a manager. It repeats this message to
    /// keep the subscription.
    Follow {
        /// Number of the last [`PeerMessage::Absent`] of that manager; 0 if none has arrived.
        seen: u64,
    },
    /// Tells a spoke which members are not alive. It replaces the previous list.
    Absent {
        /// Number of the list.
        number: u64,
        /// The members, with their health as the manager sees it.
        nodes: BTreeMap<NodeId, Absence>,
    },
    /// The sender has acquired the lease of a shard, and has restamped the shard's records with its first stamp.
    Inherited {
        /// The lease of the shard.
        lease: LeaseId,
        /// The stamp of the sender's claim, and of the records.
        stamp: Stamp,
        /// Sum of the records' hashes before they were restamped. A node with the same sum restamps its own copies.
        digest: u128,
    },
    /// The sender's links, where gossip does not carry them: a JSON list of [`crate::docker_api::PeerLink`].
    LinkReport(String),
    /// Requests and grants of the leases of volumes.
    Fence(FenceMessage),
}

/// The health of a member that is not alive, as a manager reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Absence {
    /// No message has arrived from it yet.
    Unknown,
    /// It does not respond, but is not confirmed as failed.
    Suspect,
    /// It has failed.
    Failed,
    /// It announced a restart.
    Restarting,
    /// It announced that it is leaving the cluster.
    Left,
    /// Its version has no common protocol with the manager's.
    Incompatible,
}

impl PeerMessage {
    /// Returns the lowest level at which a version can read the message.
    pub fn level(&self) -> Level {
        match self {
            Self::Delta(records)
            | Self::Decided { records, .. }
            | Self::Sync(SyncMessage::Records(records) | SyncMessage::Exchange { records, .. }) => {
                level_of_records(records)
            }
            Self::Append(Append { proposal, .. }) => proposal.level(),
            Self::Reported { report, .. } => report
                .pending
                .as_ref()
                .map_or(Level::OLDEST, Proposal::level),
            Self::Write { .. }
            | Self::WriteReply { .. }
            | Self::Ping { .. }
            | Self::Pong { .. }
            | Self::Gossip(_)
            | Self::Lease(_)
            | Self::Sync(SyncMessage::Digest(_) | SyncMessage::Summary { .. })
            | Self::Appended(_)
            | Self::Probe { .. }
            | Self::Probed { .. }
            | Self::Departure { .. }
            | Self::Removed
            | Self::ReportRequest { .. }
            | Self::Tombstones { .. }
            | Self::TombstonesHeld { .. }
            | Self::Silent { .. }
            | Self::Follow { .. }
            | Self::Absent { .. }
            | Self::Inherited { .. }
            | Self::LinkReport(_)
            | Self::Fence(_) => Level::OLDEST,
        }
    }
}

fn level_of_records(records: &[Record]) -> Level {
    let levels = records.iter().map(Record::level);
    levels.max().unwrap_or(Level::OLDEST)
}

/// A proposed write that a voter is asked to store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Append {
    /// Version of the voter set under which the sender counts majorities.
    pub voters: SetVersion,
    /// The proposal to store.
    pub proposal: Proposal,
}

/// A voter's response to [`Append`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Appended {
    /// The version of the voter set under which the voter responds.
    pub voters: SetVersion,
    /// Ballot of the proposal.
    pub ballot: Ballot,
    /// Success once the proposal is on the voter's disk.
    pub result: Result<(), AppendError>,
}

/// Reasons for a voter not to store a proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AppendError {
    /// The voter has since granted the lease to another holder, has a later proposal, or does not vote under that set.
    #[error("the voter follows another holder")]
    Fenced,
    /// The voter lacks writes before this one. The holder asks it again once it has them.
    #[error("the voter lacks earlier writes")]
    Behind,
    /// The voter failed to write to its disk.
    #[error("{0}")]
    Storage(String),
}

/// Messages of anti-entropy. At most four of them make two replicated states equal, as far as the differences fit into
/// frames; the rest follows a second later.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SyncMessage {
    /// The digest of each of the sender's buckets, [`BUCKETS`] in all.
    Digest(Vec<u64>),
    /// The sender's keys in the buckets that differ.
    Summary {
        /// Numbers of these buckets, ascending.
        buckets: Vec<u16>,
        /// Every record in these buckets.
        records: Vec<Summary>,
        /// True if further buckets differ that did not fit into the message.
        more: bool,
        /// Position of the sender's last applied catalog write when it made the summary.
        applied: Position,
    },
    /// The records that the receiver lacks, and the keys of those that the sender lacks.
    Exchange {
        /// Records that the receiver lacks.
        records: Vec<Record>,
        /// Keys of records that the sender lacks.
        wanted: Vec<Key>,
    },
    /// The requested records; the last message of an exchange.
    Records(Vec<Record>),
}

/// A record's key and version, without its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Key of the record.
    pub key: Key,
    /// Stamp of the record.
    pub stamp: Stamp,
    /// Hash of the whole record, truncated to 64 bits.
    pub hash: u64,
}

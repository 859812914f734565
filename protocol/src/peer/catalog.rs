//! The catalog: what users write, as a history of single writes in which each one names its predecessor.
//!
//! Services, nodes, networks, secrets, configs and the cluster's settings belong to it. A write enters the replicated
//! state only once a majority of the voters has it on disk. This is Raft's log matching (Ongaro and Ousterhout, "In
//! Search of an Understandable Consensus Algorithm", section 5.3) with a log of one entry: the replicated state is the
//! snapshot, the lease is the election, its epoch is the term.

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::record::{Record, Stamp};

/// The position of one write in the history. It stays the same even if a later holder finishes the write.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Position {
    /// The stamp of the write's records: the epoch that first proposed the write, and the number of the proposal in
    /// that epoch.
    pub stamp: Stamp,
    /// Docker's `Version.Index`. Greater than that of every earlier write, and below 2^53, so that JavaScript can
    /// represent it exactly.
    pub index: u64,
}

/// An attempt to get a write decided. The greater ballot wins, and each ballot stands for exactly one proposal.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Epoch of the lease under which the write is proposed.
    pub epoch: u64,
    /// Number of the proposal within its epoch, from 1.
    pub seq: u64,
}

/// A write that is proposed and not decided yet.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Proposal {
    /// The ballot of this attempt.
    pub ballot: Ballot,
    /// Position of the write before this one. A voter stores the proposal only on top of exactly that write.
    pub after: Position,
    /// Position that the write will have.
    pub at: Position,
    /// The records that the write changes. Empty for a no-op that only supersedes an abandoned write.
    pub records: Vec<Record>,
}

impl Proposal {
    /// Returns the lowest level at which a version can read the proposal.
    pub fn level(&self) -> Level {
        self.records
            .iter()
            .map(Record::level)
            .max()
            .unwrap_or(Level::OLDEST)
    }
}

/// A voter's report of how much of the catalog's history it has.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct HistoryReport {
    /// Position of the last write that the state contains; all earlier ones are in it too.
    pub applied: Position,
    /// The write stored on top of that one, which may be decided or not.
    pub pending: Option<Proposal>,
}

/// Uniquely identifies a request, so that it is executed only once even if it is sent several times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestNumber {
    /// Number of times that the daemon that accepted the request has started.
    pub incarnation: u64,
    /// Number of the request in that incarnation, from 1.
    pub number: u64,
    /// The lowest number for which that daemon still waits. The results of requests below it need not be remembered.
    pub waits_from: u64,
}

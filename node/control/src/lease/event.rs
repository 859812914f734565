//! The inputs and outputs of the lease state machine.

use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::{LeaseId, LeaseMessage, SetVersion, VoterSet};

use super::{DiskTrust, Durable};

/// An input of [`super::Leases`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Time has passed; due at [`super::Leases::poll_timeout`].
    Tick,
    /// A lease message arrived from a manager.
    Message {
        /// The manager that sent it.
        from: NodeId,
        /// The message itself.
        message: LeaseMessage,
    },
    /// The [`Action::Persist`] with this token is on disk.
    Persisted(u64),
    /// The [`Action::Persist`] with this token failed. The next round retries it.
    PersistFailed(u64),
    /// The managers that may currently hold leases.
    Candidates {
        /// All live managers, including this node if it is one.
        eligible: Vec<NodeId>,
        /// The eligible managers that have been stable for long enough to take over shard leases from other holders.
        settled: Vec<NodeId>,
    },
    /// The replicated state names the holder of a lease.
    ClaimSeen {
        /// The lease that the claim is about.
        lease: LeaseId,
        /// The manager that claims to hold it.
        holder: NodeId,
        /// The epoch of the claim.
        epoch: u64,
    },
    /// The replicated state contains this decided set of voters.
    VotersSeen(VoterSet),
    /// This node holds the catalog lease and wants these nodes to be the voters.
    ProposeVoters(Vec<NodeId>),
    /// The [`Action::CatchUp`] for this set of voters is complete.
    CaughtUp {
        /// The version of the voter set in that action.
        version: SetVersion,
    },
    /// This node has learned how far it can rely on the state on its disk.
    DiskTrust(DiskTrust),
    /// This node is about to stop: it releases all leases and acquires no more.
    Leave,
}

/// An output of [`super::Leases`]. The caller carries out actions in the order in which it receives them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message to another node. It may get lost.
    Send {
        /// The node to send it to.
        to: NodeId,
        /// The message itself.
        message: LeaseMessage,
    },
    /// Replace the durable state on disk, then report [`Event::Persisted`]. Only one such write is pending at a time.
    Persist {
        /// Identifies this write in the report.
        token: u64,
        /// The complete new state.
        durable: Durable,
    },
    /// This node now holds a lease. It first has to merge the state of the voters in [`super::Leases::granters`].
    Acquired {
        /// The lease that was acquired.
        lease: LeaseId,
        /// The epoch of this term, higher than that of every earlier term.
        epoch: u64,
    },
    /// This node no longer holds a lease.
    Lost {
        /// The lease that was lost.
        lease: LeaseId,
        /// The epoch under which this node held it.
        epoch: u64,
        /// True if the lease expired, false if this node released it.
        expired: bool,
    },
    /// This node learned of a newer set of voters.
    VotersChanged(VoterSet),
    /// This node has become a voter: merge the whole replicated state of `need` of the nodes in `from`, then report
    /// [`Event::CaughtUp`]. Repeated until that report arrives, possibly with more nodes in `from`.
    CatchUp {
        /// The version of the voter set that this node is now part of.
        version: SetVersion,
        /// The nodes to choose from. None of them acknowledges writes under the previous voters any more.
        from: Vec<NodeId>,
        /// The number of nodes whose state has to be merged.
        need: usize,
    },
}

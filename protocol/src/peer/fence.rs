//! The lease that a primary needs to run the writers of a volume with automatic failover.

use serde::{Deserialize, Serialize};

use crate::peer::lease::SetVersion;
use crate::volume::{Fence, Identity};

/// A node's claim to be the primary of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Name of the volume.
    pub volume: String,
    /// The identity in the node's record of the volume.
    pub identity: Identity,
    /// The terms in that record.
    pub fence: Fence,
}

/// What a node that grants a lease knows about earlier primaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Predecessor {
    /// An earlier primary may still rely on a grant of this node.
    MayWrite,
    /// All grants of this node to other nodes have expired.
    Expired,
    /// This node was the primary itself, and no longer has the volume.
    Stopped,
}

/// A message about the leases of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceMessage {
    /// A primary asks a voter or a standby for its leases.
    Request {
        /// The sender's monotonic time, from which the leases count. Only the sender reads it.
        sent_ms: u64,
        /// The volumes.
        claims: Vec<Claim>,
    },
    /// Grants those claims of a request that match the sender's records.
    Grant {
        /// The time in the request.
        sent_ms: u64,
        /// The voter set under which the sender votes; 0 if it does not.
        voters: SetVersion,
        /// The claims that are granted.
        claims: Vec<(Claim, Predecessor)>,
    },
}

//! The outcome of a write to the catalog: its result or its error.

use serde::{Deserialize, Serialize};

/// The result of an accepted write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// Index of the object after the write; 0 after a removal.
    pub index: u64,
    /// Warnings for the user; empty if there are none.
    pub warnings: Vec<String>,
}

/// The reasons to refuse a write. Nothing was changed unless a variant says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WriteError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// A name or port is already in use.
    #[error("{0}")]
    Conflict(String),
    /// The object was changed after the caller read it.
    #[error("update out of sequence")]
    OutOfSequence,
    /// The request is valid but conflicts with the current state.
    #[error("{0}")]
    Precondition(String),
    /// No majority of the voters is reachable.
    #[error("the cluster has no quorum: {0}")]
    NoQuorum(String),
    /// This node is a worker.
    #[error("this node is a worker; send writes to a manager: {}", managers.join(", "))]
    NotManager {
        /// Addresses of managers that this node knows.
        managers: Vec<String>,
    },
    /// A voter failed to write to its disk.
    #[error("{0}")]
    Storage(String),
    /// Too many writes are waiting already.
    #[error("too many writes are waiting: the limit is 1024, or 32 MiB; try again")]
    Busy,
    /// This node is not a member of a cluster.
    #[error("this node is not in a cluster")]
    NoCluster,
    /// The daemon is shutting down, and the write may still take effect. This error is never sent to another node.
    #[error("the daemon is shutting down")]
    #[serde(skip)]
    ShuttingDown,
    /// The write timed out after a lease holder may have started it, so it may still take effect. This error is never
    /// sent to another node.
    #[error("the cluster has no quorum: {0}")]
    #[serde(skip)]
    InDoubt(String),
}

impl WriteError {
    /// Refuses a request as invalid. Only the text of the cause is kept, because this error travels between nodes in
    /// a released format that cannot carry more.
    pub fn invalid(cause: impl std::error::Error) -> Self {
        Self::Invalid(cause.to_string())
    }
}

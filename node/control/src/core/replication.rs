//! Replication: this node's replica of the state, anti-entropy with other nodes, and garbage collection.

pub(super) mod anti_entropy;
pub(super) mod catch_up;
pub(super) mod garbage_collector;
pub(super) mod replica;
pub(super) mod sync_sessions;

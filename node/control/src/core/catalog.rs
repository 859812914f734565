//! The write path of the catalog: from a user's request to a write that a majority of the voters has stored.
//!
//! `requests` forwards a write to the holder of the catalog lease. There the `proposer` checks it with `write_rules`
//! and sends it to the `acceptor` of each voter. [`crate::state::catalog`] has the rules of consensus.

pub(super) mod acceptor;
mod address_shares;
pub(super) mod disk_full;
pub(super) mod origin;
pub(super) mod proposer;
pub(super) mod quorum_read;
pub(super) mod requests;
pub(super) mod timed_writes;
pub mod write_rules;

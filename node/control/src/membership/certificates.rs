//! Decides which certificates prove membership, during a root rotation and in spite of clock skew.
//!
//! A connection proves a peer's key. The certificate adds what the replicated state may not have yet: that the owner of
//! the key was admitted, and with which role. For the newest known root both are trusted. The key of a former root may
//! be compromised, so its certificates admit only listed members, with the role in their records. An unknown root may
//! be a later one that this node has not received yet. Its certificates admit only nodes that the replicated state
//! lists as managers, from which this node then learns the new root.
//!
//! An expired certificate still admits a listed member, which then renews it. Expiry depends on the clocks of this node
//! and of the issuer, so enforcing it would let one wrong clock lock all members out. Only the removal of a node ends
//! its membership. A node that has no member list yet relies on certificates alone and ignores their expiry.
//!
//! This module does not verify signatures: the caller states which root signed a certificate. [`crate::membership::renewal`]
//! decides when a node gets its next one.

use std::collections::BTreeMap;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::{NodeId, WallTime};

/// The root that signed a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signer {
    /// The newest root that this node knows.
    Newest,
    /// A root of an earlier key generation.
    Former,
    /// A root that this node does not know.
    Unknown,
}

/// The members according to the replicated state, each with the highest role that it may act in; empty while this node
/// has no list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(pub BTreeMap<NodeId, Role>);

impl Members {
    /// Returns whether a certificate of this node proves its membership. Expiry is not checked.
    pub fn admit(&self, node: NodeId, signer: Signer) -> bool {
        match signer {
            Signer::Newest => true,
            Signer::Former => self.0.contains_key(&node),
            Signer::Unknown => self.0.get(&node) == Some(&Role::Manager),
        }
    }

    /// Returns whether a certificate of this node is unexpired, or exempt from expiry.
    pub fn accepts_expiry(&self, node: NodeId, expires: WallTime, now: WallTime) -> bool {
        expires > now || self.0.is_empty() || self.0.contains_key(&node)
    }

    /// Returns whether an admitted node may stay connected. `is_newest` is true if its certificate is of the newest key
    /// generation.
    pub fn may_stay(
        &self,
        node: NodeId,
        is_newest: bool,
        expires: WallTime,
        now: WallTime,
    ) -> bool {
        self.accepts_expiry(node, expires, now) && (is_newest || self.0.contains_key(&node))
    }
}

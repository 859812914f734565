//! Decides which certificates prove membership while the cluster's root changes, whatever the clocks say.
//!
//! A connection proves a peer's key. The certificate adds what the replicated state may not have yet: that the owner of
//! the key was admitted, and with which role. For the newest known root both are trusted. The key of a former root may
//! be in the wrong hands, so its certificates admit only listed members, with the role in their records. An unknown
//! root may be a later one that this node has not heard of. Its certificates admit only nodes that the replicated state
//! lists as managers, from which this node then learns the new root.
//!
//! A certificate that has expired admits listed members too, who then get another one. Whether it has expired is only
//! what this node's clock says, or what the clock of its issuer said: if that locked out members, a clock that was
//! wrong once could end a cluster. What ends a membership is the removal of the node. A node that has no list yet has
//! nothing but certificates to go by, whatever its clock says.
//!
//! Does not verify signatures: the caller tells which root signed a certificate. When a node gets its next one is
//! decided in [`crate::renewal`].

use std::collections::BTreeMap;

use shoal_protocol::token::Role;
use shoal_protocol::{NodeId, WallTime};

/// The root that signed a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signer {
    /// The newest root that this node knows.
    Newest,
    /// An earlier one.
    Former,
    /// None that this node knows.
    Unknown,
}

/// The members according to the replicated state, each with the highest role that it may act in; empty while this node
/// has no list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(pub BTreeMap<NodeId, Role>);

impl Members {
    /// Returns whether a certificate of this node proves its membership, apart from its end.
    pub fn admit(&self, node: NodeId, signer: Signer) -> bool {
        match signer {
            Signer::Newest => true,
            Signer::Former => self.0.contains_key(&node),
            Signer::Unknown => self.0.get(&node) == Some(&Role::Manager),
        }
    }

    /// Returns whether a certificate of this node has not expired, or that does not matter.
    pub fn is_in_time(&self, node: NodeId, expires: WallTime, now: WallTime) -> bool {
        expires > now || self.0.is_empty() || self.0.contains_key(&node)
    }

    /// Returns whether a node that was admitted may stay connected. `is_newest` tells whether its certificate is of the
    /// newest key generation.
    pub fn may_stay(&self, node: NodeId, is_newest: bool, expires: WallTime, now: WallTime) -> bool {
        self.is_in_time(node, expires, now) && (is_newest || self.0.contains_key(&node))
    }
}

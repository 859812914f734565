//! Identifies a forwarded write request and the route for its reply.

use shoal_protocol::NodeId;
use shoal_protocol::peer::catalog::RequestNumber;

/// The origin of a request: the manager that accepted it from a user, possibly this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The manager that accepted the request.
    pub(crate) node: NodeId,
    /// The manager that sent it to this node. It differs from `node` if `node` cannot reach this node directly.
    pub(crate) via: NodeId,
    /// The number that `node` assigned to the request.
    pub(crate) request: RequestNumber,
    /// The epoch of the catalog lease for which the request was sent.
    pub(crate) epoch: u64,
}

impl Origin {
    /// Returns whether both origins belong to copies of the same request.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.node == other.node
            && self.request.incarnation == other.request.incarnation
            && self.request.number == other.request.number
    }
}

//! Identifies a forwarded write request and the route for its reply.

use shoal_protocol::NodeId;
use shoal_protocol::catalog::RequestNumber;

/// The origin of a request: a manager that took it from a user, possibly this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The manager that took the request.
    pub(crate) node: NodeId,
    /// The manager that sent it to this node. It is another one if `node` and this node cannot reach each other.
    pub(crate) via: NodeId,
    /// The number that the manager gave the request.
    pub(crate) request: RequestNumber,
    /// The epoch of the catalog lease for which the request was sent.
    pub(crate) epoch: u64,
}

impl Origin {
    /// Returns whether two copies of one request have these origins.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let number = |origin: &Self| {
            (
                origin.node,
                origin.request.incarnation,
                origin.request.number,
            )
        };
        number(self) == number(other)
    }
}

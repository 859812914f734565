//! Request and reply types for joining a cluster and for renewing a certificate.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use shoal_identity::{Lock, ManagerKey, Membership};
use shoal_protocol::credentials::token::JoinSecret;
use shoal_protocol::spec::Availability;
use shoal_protocol::{Level, NodeId};

/// A node's request to join the cluster.
#[derive(Debug)]
pub struct JoinRequest {
    pub node: NodeId,
    /// The node's public key, as authenticated by the connection.
    pub public_key: [u8; 32],
    /// Address that the node advertises.
    pub address: SocketAddr,
    /// Source address of the connection.
    pub source: IpAddr,
    /// The secret of the join token, which determines the granted role.
    pub secret: JoinSecret,
    /// Availability with which the node wants to join.
    pub availability: Availability,
    /// The highest level that the node supports.
    pub level: Level,
}

/// The response to a node that was admitted to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    /// The node's membership, to be kept on disk.
    pub membership: Membership,
    /// Other members with their addresses, at most [`JOIN_PEERS_MAX`].
    pub peers: Vec<(NodeId, SocketAddr)>,
}

/// The response to a member that asked for a new certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// The certificate, DER.
    pub certificate: Vec<u8>,
    /// The managers' key; `None` if the certificate is a worker's.
    pub manager_key: Option<ManagerKey>,
    /// The lock for the node's keys on its disk; `None` for workers and without autolock.
    pub lock: Option<Lock>,
}

/// Maximum number of members in the response to a joining node. It learns the others from the replicated state.
pub const JOIN_PEERS_MAX: usize = 128;

/// The reason why a node may not join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The secret does not belong to this cluster. The error text is SwarmKit's.
    #[error("A valid join token is necessary to join this cluster")]
    InvalidToken,
    /// The node was removed before. It needs a new identity.
    #[error(
        "this node was removed from the cluster: its data directory must be removed before it can join again"
    )]
    Banned,
    /// The cluster has its maximum number of nodes.
    #[error("the cluster is full")]
    Full,
    /// The node that was asked is not in a cluster.
    #[error("that node is not in a cluster")]
    NotInCluster,
    /// The node that was asked is a worker and has no link to a manager.
    #[error("that node is a worker and knows no manager")]
    NoManager,
    /// Too many nodes are trying to join at the same time. The node may retry.
    #[error("too many attempts to join; try again later")]
    Busy,
    /// The managers cannot decide now. The node may retry.
    #[error("{0}")]
    Unavailable(String),
}

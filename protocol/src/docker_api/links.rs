//! The links between nodes: the response to `GET /shoal/links`, and what nodes report to each other.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// The links of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeLinks {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: NodeId,
    /// Host name of the node.
    pub hostname: String,
    /// The reason why the node did not respond; empty if it did.
    pub error: String,
    /// The links that the node has or should have.
    pub links: Vec<PeerLink>,
}

/// A link, as the node at one end sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PeerLink {
    /// The node at the other end.
    #[serde(rename = "ID")]
    pub id: NodeId,
    /// How that node is reached.
    pub path: LinkPath,
    /// The relay node; `None` unless the link is relayed.
    pub relay: Option<NodeId>,
    /// The address at which the other node is observed; `None` unless the link is direct.
    pub address: Option<SocketAddr>,
    /// Round-trip time in milliseconds; `None` until it is measured.
    pub round_trip_ms: Option<f64>,
    /// Fraction of the TCP segments to that node that were lost in the last minutes, 0 to 1; `None` unless the link is
    /// direct.
    pub loss: Option<f64>,
    /// Size of the largest IP packet that is known to pass, if larger ones are dropped without an ICMP error.
    pub packet_bytes_max: Option<u16>,
    /// The paths of containers' packets, such as `wireguard`; empty without a shared network, and in nodes' reports.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub overlay: String,
}

/// How one node reaches another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkPath {
    /// There is no link.
    #[default]
    None,
    /// A third node forwards the link's encrypted bytes.
    Relayed,
    /// The two nodes have a TCP connection.
    Direct,
}

impl LinkPath {
    /// Returns the name that the API uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Relayed => "relayed",
            Self::Direct => "direct",
        }
    }
}

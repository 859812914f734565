//! The progress of an upgrade: the response to `GET /shoal/upgrade`.

use serde::{Deserialize, Serialize};

/// The versions in a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Upgrade {
    /// The oldest version that can work in the cluster, such as `0.7`. All nodes write only what it can read.
    pub level: String,
    /// The version that the cluster moves to when the upgrade is finished; empty if no upgrade is pending.
    pub next: String,
    /// The nodes of the cluster.
    pub nodes: Vec<NodeVersion>,
}

/// The version of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeVersion {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node; empty if it is not known.
    pub hostname: String,
    /// Version of the node's daemon, such as `0.2.0`, as it last reported; empty if it is not known.
    pub version: String,
    /// True if the node's version prevents the upgrade from being finished.
    pub is_behind: bool,
}

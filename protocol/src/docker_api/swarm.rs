//! The cluster and its nodes' membership as Docker's API shows them.

use serde::{Deserialize, Serialize};

use super::Version;
use crate::spec::cluster::ClusterSpec;
use crate::spec::is_zero;

/// The cluster that a manager belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Swarm {
    /// Identifier of the cluster.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the settings.
    pub version: Version,
    /// Time when the cluster was created.
    pub created_at: String,
    /// Time of the last write to the settings.
    pub updated_at: String,
    /// Settings that users write.
    pub spec: ClusterSpec,
    /// Root certificate of the cluster.
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    /// True while some nodes still trust a former root certificate.
    pub root_rotation_in_progress: bool,
    /// Address ranges from which networks get their subnets; `None` if the user specified none.
    pub default_addr_pool: Option<Vec<String>>,
    /// Prefix length of the subnet that a network gets from these ranges.
    pub subnet_size: u8,
    /// Port for traffic between tasks that the user asked for.
    pub data_path_port: u32,
    /// The join tokens; `None` in responses that are not about the cluster itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
}

/// The join tokens of a cluster. The `Debug` form hides them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct JoinTokens {
    /// Token with which workers join.
    pub worker: String,
    /// Token with which managers join.
    pub manager: String,
}

impl std::fmt::Debug for JoinTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JoinTokens(…)")
    }
}

/// The root certificate that a cluster or node trusts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TlsInfo {
    /// Root certificate in PEM format.
    pub trust_root: String,
    /// Subject of the root certificate: DER in base64.
    #[serde(skip_serializing_if = "is_zero")]
    pub cert_issuer_subject: String,
    /// Public key of the root certificate: DER in base64.
    #[serde(skip_serializing_if = "is_zero")]
    pub cert_issuer_public_key: String,
}

/// A daemon's description of itself, as far as it concerns the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Info {
    /// Membership of the daemon in a cluster.
    pub swarm: SwarmInfo,
}

/// The membership of a daemon in a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SwarmInfo {
    /// Identifier of the node; empty outside a cluster.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Address at which other nodes reach this one.
    pub node_addr: String,
    /// State of the membership.
    pub local_node_state: LocalNodeState,
    /// True if the node is a manager.
    pub control_available: bool,
    /// The reason why the node does not participate in the cluster; empty if there is none.
    pub error: String,
    /// The managers that respond.
    pub remote_managers: Option<Vec<Peer>>,
    /// Number of nodes in the cluster.
    #[serde(skip_serializing_if = "is_zero")]
    pub nodes: usize,
    /// Number of managers in the cluster.
    #[serde(skip_serializing_if = "is_zero")]
    pub managers: usize,
    /// The cluster; `None` on workers, which do not know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Swarm>,
}

/// The state of a daemon's membership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalNodeState {
    /// The daemon is not in a cluster.
    #[default]
    #[serde(alias = "")]
    Inactive,
    /// The daemon is joining a cluster.
    Pending,
    /// The daemon is a member of a cluster.
    Active,
    /// The daemon failed to participate in its cluster.
    Error,
    /// The daemon is a member, but its keys have to be unlocked first.
    Locked,
}

/// A manager and its address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// Identifier of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Address at which other nodes reach the manager.
    #[serde(rename = "Addr")]
    pub addr: String,
}

//! The state with which a node starts its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::catalog::HistoryReport;
use shoal_protocol::record::Record;
use shoal_protocol::token::RoleGrant;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{ClusterId, NodeId};

use crate::faults::Faults;
use crate::lease;
use crate::stale_state::lineage_switch::LostChanges;

/// What [`super::Control::new`] needs.
#[derive(Debug, Clone)]
pub struct Boot {
    /// The ID of this node.
    pub me: NodeId,
    /// The ID of its cluster.
    pub cluster: ClusterId,
    /// The role and key generation in this node's certificate.
    pub granted: RoleGrant,
    /// Number of this start of the daemon. It is on disk and grows with every start.
    pub incarnation: u64,
    /// The records that are on disk.
    pub records: Vec<Record>,
    /// The lease state on disk; `None` if the node has never voted nor learned of voters.
    pub leases: Option<lease::Durable>,
    /// This node's position in the catalog's history, with a pending proposal if it stores one; `None` if nothing is on
    /// disk about it yet.
    pub catalog: Option<HistoryReport>,
    /// Changes that this node had and that were lost when the cluster was recovered without it, if there are any.
    pub lost_changes: Option<LostChanges>,
    /// True if this daemon ran as a member before. Then it may have granted leases that have not expired.
    pub restarted: bool,
    /// Time after which a voter that is down loses its vote to another manager.
    pub voter_timeout: Duration,
    /// Number of nodes up to which all are linked to each other: see [`crate::topology`].
    pub mesh_limit: usize,
    /// The status that this node reports of itself.
    pub status: NodeStatus,
    /// True if shoal forwards the ports that tasks publish on this node only, false if the container engine does.
    pub serves_host_ports: bool,
    /// The addresses at which members were last reached.
    pub addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// Seed for everything random, such as new IDs and choices between equal options.
    pub seed: u64,
    /// The safety rules that a test has turned off.
    pub faults: Faults,
}

//! The initial state of a node's state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::credentials::token::RoleGrant;
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::record::Record;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::{ClusterId, NodeId};

use crate::faults::Faults;
use crate::lease;
use crate::network::routes::EnginePorts;
use crate::state::stale_state::lineage_switch::LostChanges;

/// The input of [`super::Control::new`].
#[derive(Debug, Clone)]
pub struct Boot {
    /// The ID of this node.
    pub me: NodeId,
    /// The ID of its cluster.
    pub cluster: ClusterId,
    /// The role and key generation in this node's certificate.
    pub granted: RoleGrant,
    /// Sequence number of this start of the daemon. It is persisted, and increases with every start.
    pub incarnation: u64,
    /// The records that are on disk.
    pub records: Vec<Record>,
    /// The lease state on disk; `None` if the node has never voted nor learned of voters.
    pub leases: Option<lease::Durable>,
    /// This node's position in the catalog's history, with its pending proposal, if any; `None` if the disk has no
    /// position yet.
    pub catalog: Option<HistoryReport>,
    /// The changes that this node had and that were lost when the cluster was recovered without it, if any.
    pub lost_changes: Option<LostChanges>,
    /// True if this daemon has run as a member before, in which case it may have granted leases that have not expired.
    pub restarted: bool,
    /// Time after which a voter that is down loses its vote to another manager.
    pub voter_timeout: Duration,
    /// Largest cluster size at which all nodes are linked to each other: see [`crate::membership::topology`].
    pub mesh_limit: usize,
    /// The status that this node reports of itself.
    pub status: NodeStatus,
    /// What the engine opens of the ports that tasks publish in host mode.
    pub engine_ports: EnginePorts,
    /// The addresses at which members were last reached.
    pub addresses: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
    /// Seed for everything random, such as new IDs and choices between equal options.
    pub seed: u64,
    /// The safety rules that a test has turned off.
    pub faults: Faults,
}

//! The health of the cluster, as the daemon writes it and clients read it. Source: shoal's own API,
//! `GET /shoal/status`.
//!
//! A client may be older or newer than the daemon. So any field may be missing, and states are strings, which a client
//! can show without knowing them.

use serde::{Deserialize, Serialize};

use crate::docker_api::{DiskSpace, ReleaseStatus, StandbyStatus};
use crate::http::RouteStatus;

mod problem;

pub use problem::Problem;

/// The health of the cluster, for `shoal status` and monitoring.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StatusReport {
    /// The identifier of the cluster.
    pub cluster: String,
    /// The ID of this node.
    pub node: String,
    /// True if a majority of the voters responds.
    pub quorum: bool,
    /// The managers whose grants count for leases.
    pub voters: Vec<String>,
    /// Number of further managers that may fail before writes are refused.
    pub losses_tolerated: u64,
    /// All leases, held or not.
    pub leases: Vec<LeaseReport>,
    /// All members of the cluster.
    pub nodes: Vec<NodeReport>,
    /// True if all responding nodes have the same replicated state, as far as they reported it.
    pub agree: bool,
    /// What this node's own checks have found, one line for each. The services that lack tasks are not among them.
    pub warnings: Vec<String>,
    /// All problems, one for each cause, the gravest first. `shoal status`, `shoal top`, the web page and alerts show these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// Features that this node's setup lacks. These are not faults.
    pub notes: Vec<String>,
    /// Services that lack tasks. Each is among the problems too.
    pub services: Vec<UnderReplicatedService>,
    /// The HTTP routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteStatus>,
    /// The volumes with a standby, and the age of their copies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<StandbyStatus>,
    /// The releases that are running, and the last one of each stack if that has failed within a day.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub releases: Vec<ReleaseStatus>,
    /// Number of records that this node cannot read.
    #[serde(skip)]
    pub quarantined: u64,
}

impl StatusReport {
    /// Returns true if the nodes are in sync, and this node's checks have found nothing. Services may lack tasks.
    pub fn is_healthy(&self) -> bool {
        self.quorum && self.agree && self.warnings.is_empty()
    }

    /// Returns the names of the voters that do not respond.
    pub fn unreachable_voters(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for voter in &self.voters {
            match self.nodes.iter().find(|node| node.id == *voter) {
                Some(node) if node.state == "ready" => {}
                Some(node) => names.push(node.hostname.as_str()),
                None => names.push(voter.as_str()),
            }
        }
        names
    }

    /// Lists the leases that a node holds: the catalog lease by name, and the number of shards.
    pub fn held_by(&self, node: &str) -> String {
        let held = self.leases.iter().filter(|lease| lease.holder == node);
        let has_catalog = held.clone().any(|lease| lease.lease == "catalog");
        let shards = held
            .filter(|lease| lease.lease.starts_with("shard"))
            .count();

        let mut parts = Vec::new();
        if has_catalog {
            parts.push("catalog".to_owned());
        }
        match shards {
            0 => {}
            1 => parts.push("1 shard".to_owned()),
            _ => parts.push(format!("{shards} shards")),
        }
        parts.join(", ")
    }
}

/// A service that has fewer running tasks than it should.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UnderReplicatedService {
    /// Identifies the service in the cluster.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service's name.
    pub name: String,
    /// Number of tasks that run.
    pub running: u64,
    /// Number of tasks that should run.
    pub desired: u64,
    /// The reason why one of the tasks does not run.
    pub reason: String,
    /// The keys of the problems that would explain that. See [`Problem::causes`].
    #[serde(skip)]
    pub causes: Vec<String>,
}

/// The state of a lease, as this node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct LeaseReport {
    /// The name of the lease: `catalog`, or `shard-0` to `shard-15`.
    pub lease: String,
    /// The holder's node ID; empty if this node knows of no holder.
    pub holder: String,
    /// The epoch of the current or last term; 0 if the lease was never held.
    pub epoch: u64,
    /// Milliseconds until the lease expires unless it is renewed; 0 if only the holder knows.
    #[serde(rename = "ExpiresInMs")]
    pub expires_in_ms: u64,
}

/// The state of a node and of its copy of the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeReport {
    /// Identifies the node in the cluster.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node's host name; empty until its status has arrived.
    pub hostname: String,
    /// The node's state in this node's membership view, such as `ready`, `suspect` or `down`.
    pub state: String,
    /// Hexadecimal digest of the node's replicated state, as it last reported; empty if it never did.
    pub digest: String,
    /// The responding node's link to the node; `None` if there is none, as for the responding node itself.
    pub link: Option<LinkReport>,
    /// Added by `shoal status` from `GET /shoal/disks`, for the nodes that report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSpace>,
}

/// The connection between the responding node and another one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct LinkReport {
    /// Address at the other end. If that node dialled, the port is an ephemeral one.
    pub address: String,
    /// Round-trip time of the last ping in milliseconds; `None` until the first response.
    pub round_trip_ms: Option<f64>,
    /// Grace period in milliseconds for which the node may be unresponsive before failed probes mark it as down.
    pub patience_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_of_older_and_newer_daemons_are_read() {
        let json = r#"{"New": 1, "Nodes": [{"State": "asleep", "Link": {}}]}"#;
        let status: StatusReport = serde_json::from_str(json).unwrap();

        assert_eq!(status.services, []);
        assert_eq!(status.nodes[0].state, "asleep");
        assert_eq!(status.nodes[0].link, Some(LinkReport::default()));
    }
}

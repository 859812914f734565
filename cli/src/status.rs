//! The state of the cluster as the daemon reports it. Source: shoal's own API, `GET /shoal/status`.

use serde::Deserialize;
use shoal_protocol::docker_api::{DiskSpace, StandbyStatus};
use shoal_protocol::http::RouteStatus;

/// The answer to `GET /shoal/status`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Status {
    pub(crate) cluster: String,
    /// Identifier of the node that answered.
    pub(crate) node: String,
    pub(crate) quorum: bool,
    pub(crate) voters: Vec<String>,
    /// Number of further managers that may fail before writes are refused.
    pub(crate) losses_tolerated: u64,
    pub(crate) leases: Vec<Lease>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) routes: Vec<RouteStatus>,
    pub(crate) agree: bool,
    pub(crate) warnings: Vec<String>,
    /// The warnings with their keys; empty before version 0.4.
    pub(crate) problems: Vec<Problem>,
    pub(crate) notes: Vec<String>,
    pub(crate) standbys: Vec<StandbyStatus>,
    /// Services that lack tasks; `None` if the daemon does not tell, as version 0.1.
    pub(crate) services: Option<Vec<UnderReplicatedService>>,
}

/// A warning with the key that it keeps while its text changes.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Problem {
    pub(crate) key: String,
    pub(crate) message: String,
}

/// A service that has fewer running tasks than it should.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct UnderReplicatedService {
    pub(crate) name: String,
    pub(crate) running: u64,
    pub(crate) desired: u64,
    /// The reason why one of the tasks does not run.
    pub(crate) reason: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Lease {
    pub(crate) lease: String,
    pub(crate) holder: String,
    pub(crate) epoch: u64,
    /// Milliseconds until the lease expires; 0 if only its holder knows.
    pub(crate) expires_in_ms: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Node {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) hostname: String,
    pub(crate) state: String,
    pub(crate) digest: String,
    /// The link from the node that answered; `None` if there is none, as for that node itself.
    pub(crate) link: Option<Link>,
    /// Added by `shoal status` from `GET /shoal/disks`, for the nodes that tell.
    pub(crate) disk: Option<DiskSpace>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Link {
    /// Address at the other end.
    pub(crate) address: String,
    /// Milliseconds in which the last ping was answered; `None` if none was yet.
    pub(crate) round_trip_ms: Option<f64>,
    /// Milliseconds for which the node may be silent; `None` before version 0.3.
    pub(crate) patience_ms: Option<u64>,
}

impl Status {
    /// Returns true if the cluster has no problems. Services may have some.
    pub(crate) fn is_healthy(&self) -> bool {
        self.quorum && self.agree && self.warnings.is_empty()
    }

    /// Returns the names of the voters that do not answer.
    pub(crate) fn unreachable_voters(&self) -> Vec<&str> {
        let silent = self.voters.iter().filter_map(|voter| {
            let node = self.nodes.iter().find(|node| node.id == *voter);
            node.map_or(Some(voter.as_str()), |node| {
                (node.state != "ready").then_some(node.hostname.as_str())
            })
        });
        silent.collect()
    }

    /// Lists the leases that a node holds: the catalog lease by name, and the number of shards.
    pub(crate) fn held_by(&self, node: &str) -> String {
        let held = || self.leases.iter().filter(|lease| lease.holder == node);
        let shards = held()
            .filter(|lease| lease.lease.starts_with("shard"))
            .count();
        let catalog = if held().any(|lease| lease.lease == "catalog") {
            "catalog"
        } else {
            ""
        };
        let shards = match shards {
            0 => return catalog.to_owned(),
            1 => "1 shard".to_owned(),
            shards => format!("{shards} shards"),
        };
        if catalog.is_empty() {
            shards
        } else {
            format!("{catalog}, {shards}")
        }
    }
}

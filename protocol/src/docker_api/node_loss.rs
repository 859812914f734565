//! A forecast of the effects of losing a node. Docker's API has no counterpart.

use serde::{Deserialize, Serialize};

/// What would happen if one node were lost now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeLoss {
    /// Host name of the node.
    pub node: String,
    /// Identifier of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// True if the other nodes would have a quorum, which writes and jobs need.
    pub keeps_quorum: bool,
    /// The services that have tasks on the node, by name.
    pub services: Vec<ServiceLoss>,
}

/// What the loss of a node would do to one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceLoss {
    /// Name of the service.
    pub service: String,
    /// What would happen to its tasks on the node.
    pub outcome: LossOutcome,
    /// What would keep them from starting elsewhere, or what they would lack there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<LossReason>,
    /// Number of its tasks now.
    pub tasks: u64,
    /// Number of its tasks once the cluster has reacted.
    pub tasks_left: u64,
    /// For a service with a standby copy, the seconds of writes that a promotion would lose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loses_seconds: Option<u64>,
    /// A human-readable description of the outcome and its cause.
    pub message: String,
    /// What to do about it; empty if nothing is needed.
    pub remedy: String,
}

/// What would happen to the tasks on a lost node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LossOutcome {
    /// The service is global, and keeps running on the other nodes.
    Continues,
    /// They start on other nodes.
    #[default]
    Moves,
    /// They start with the standby copy of their volumes.
    Promoted,
    /// They wait for the node, because it holds their data or because the service's policy says so.
    Waits,
    /// At least one of them cannot start on any node.
    StaysDown,
}

/// The cause of an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LossReason {
    /// The other nodes have no quorum, and may not run the tasks without one.
    Quorum,
    /// No node has enough CPU, memory, ports or addresses, or accepts tasks.
    Room,
    /// No other node satisfies the constraints.
    Constraint,
    /// No other node has the image.
    Image,
    /// No other node has the source of a bind mount.
    BindSource,
    /// No manager is left to decrypt the secrets.
    Secret,
    /// The data is on the node.
    Data,
    /// The service has `--on-node-loss wait`.
    Policy,
}

impl NodeLoss {
    /// Returns the services that would be left without a task.
    pub fn stopped(&self) -> impl Iterator<Item = &ServiceLoss> {
        self.services
            .iter()
            .filter(|service| service.tasks_left == 0)
    }
}

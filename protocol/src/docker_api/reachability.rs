//! Reachability of tasks through the cluster's networks: the response to `GET /shoal/networks/check`.

use serde::{Deserialize, Serialize};

/// The tasks that one node reaches.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeReachability {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// The reason why the node did not respond; empty if it did.
    pub error: String,
    /// The tasks that containers on the node find by name.
    pub tasks: Vec<TaskReachability>,
}

/// The result of one node's attempt to reach one task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskReachability {
    /// Name of the network.
    pub network: String,
    /// Name of the task.
    pub task: String,
    /// Address of the task in the network.
    pub address: String,
    /// Time until the task responded, in milliseconds; `None` if it did not.
    pub milliseconds: Option<f64>,
}

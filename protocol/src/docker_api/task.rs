//! Tasks as Docker's API shows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Version;
use crate::spec::{GenericResource, PortConfig, TaskTemplate, is_zero};
use crate::task::TaskState;

/// A task of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Task {
    /// Identifier of the task.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the task's desired state.
    pub version: Version,
    /// Time of creation.
    pub created_at: String,
    /// Time when the state last changed.
    pub updated_at: String,
    /// Always empty: tasks have no labels of their own.
    pub labels: BTreeMap<String, String>,
    /// The container to run, and how to place and restart it.
    pub spec: TaskTemplate,
    /// Identifier of the task's service.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Number of the slot, from 1, or from 0 for a job; `None` for a global service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u32>,
    /// Identifier of the node that runs the task; empty until one is chosen.
    #[serde(rename = "NodeID", skip_serializing_if = "is_zero")]
    pub node_id: String,
    /// Host name of that node, also after the node was removed; empty if it is unknown. Docker's tasks have no such
    /// field.
    #[serde(skip_serializing_if = "is_zero")]
    pub node_hostname: String,
    /// The state that the task's node reports.
    pub status: TaskStatus,
    /// The state that the managers want.
    pub desired_state: TaskState,
    /// The run of the job that the task belongs to; `None` if the service is not a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    /// Networks and addresses of the task.
    pub networks_attachments: Vec<TaskNetworkAttachment>,
    /// Generic resources assigned to the task.
    #[serde(skip_serializing_if = "is_zero")]
    pub generic_resources: Vec<GenericResource>,
    /// Same as `generic_resources`; Docker's engine uses this name.
    #[serde(skip_serializing_if = "is_zero")]
    pub assigned_generic_resources: Vec<GenericResource>,
    /// True if its node started it without a quorum, and no manager has adopted it yet. Docker's API lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub provisional: bool,
    /// Why the task waits, is being replaced or was replaced. Docker's API lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub reason: String,
}

impl Task {
    /// Returns the host name of the task's node, or the node's identifier if the name is unknown.
    pub fn node_name(&self) -> &str {
        if self.node_hostname.is_empty() {
            &self.node_id
        } else {
            &self.node_hostname
        }
    }
}

/// A task's attachment to a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskNetworkAttachment {
    /// The network that the task is attached to.
    pub network: TaskNetwork,
    /// Addresses of the task in the network, with prefix lengths.
    pub addresses: Vec<String>,
}

/// A network in the form in which tasks show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskNetwork {
    /// Identifier of the network.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the spec.
    pub version: Version,
    /// Time of creation.
    pub created_at: String,
    /// Time of the last write.
    pub updated_at: String,
    /// The part that the user writes.
    pub spec: TaskNetworkSpec,
}

/// A network's spec in the form in which tasks show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskNetworkSpec {
    /// Name of the network.
    pub name: String,
    /// Labels that users set.
    pub labels: BTreeMap<String, String>,
    /// Driver of the network.
    pub driver_configuration: Driver,
    /// Scope, which is always `swarm`.
    pub scope: String,
}

/// A network driver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Driver {
    /// Name of the driver.
    pub name: String,
}

/// The state of a task as its node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskStatus {
    /// Time of the report.
    pub timestamp: String,
    /// Phase of the task's lifecycle.
    pub state: TaskState,
    /// Human-readable description of the state.
    pub message: String,
    /// Description of a failure; empty if there was none.
    #[serde(skip_serializing_if = "is_zero")]
    pub err: String,
    /// The task's container; `None` until there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    /// Ports published on the task's own node, without load balancing.
    pub port_status: PortStatus,
}

/// A task's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    /// Identifier of the container on its node.
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Process ID of the container's first process; 0 if it does not run.
    #[serde(rename = "PID")]
    pub pid: u32,
    /// Exit code of that process.
    #[serde(rename = "ExitCode")]
    pub exit_code: i32,
}

/// Ports that a task publishes on its own node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PortStatus {
    /// The published ports, with the numbers assigned to them.
    #[serde(skip_serializing_if = "is_zero")]
    pub ports: Vec<PortConfig>,
}

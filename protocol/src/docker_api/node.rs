//! Nodes as Docker's API shows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{TlsInfo, Version};
use crate::credentials::token::Role;
use crate::spec::constraint::ConstraintKey;
use crate::spec::{Constraint, NodeSpec, Platform, Reservations, is_zero};

/// A node of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Node {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the spec.
    pub version: Version,
    /// Time when the node joined.
    pub created_at: String,
    /// Time of the last write to the spec.
    pub updated_at: String,
    /// The settings that operators write.
    pub spec: NodeSpec,
    /// The node's description of itself.
    pub description: Description,
    /// Reachability and address of the node.
    pub status: NodeStatus,
    /// State of the node as a manager; `None` for workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
}

impl Node {
    /// Returns true if the node runs its containers with Docker Engine.
    pub fn has_engine(&self) -> bool {
        let plugins = &self.description.engine.plugins;
        !plugins
            .iter()
            .any(|plugin| plugin.name.starts_with(crate::value::EMBEDDED))
    }

    /// Returns true if a placement constraint holds for the node.
    pub fn satisfies(&self, constraint: &Constraint) -> bool {
        let Description {
            hostname,
            platform,
            engine,
            ..
        } = &self.description;

        let actual = match &constraint.key {
            ConstraintKey::Ip => return constraint.matches_ip(self.status.addr.parse().ok()),
            ConstraintKey::NodeId => &self.id,
            ConstraintKey::Hostname => hostname,
            ConstraintKey::Role if self.spec.role == Role::Manager => "manager",
            ConstraintKey::Role => "worker",
            ConstraintKey::Os => &platform.os,
            ConstraintKey::Architecture => &platform.architecture,
            ConstraintKey::NodeLabel(name) => self.spec.labels.get(name).map_or("", String::as_str),
            ConstraintKey::EngineLabel(name) => engine.labels.get(name).map_or("", String::as_str),
        };
        constraint.matches(actual)
    }
}

/// A node's description of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Description {
    /// Host name, which need not be unique.
    pub hostname: String,
    /// Architecture and operating system.
    pub platform: Platform,
    /// All CPUs, memory and generic resources of the node.
    pub resources: Reservations,
    /// The names of the node's CDI devices. Swarm lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub devices: Vec<String>,
    /// The engine that runs the node's containers.
    pub engine: EngineDescription,
    /// The root certificate that the node trusts.
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
}

/// The engine that runs a node's containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EngineDescription {
    /// Version of the engine.
    pub engine_version: String,
    /// Labels that constraints on `engine.labels` match.
    #[serde(skip_serializing_if = "is_zero")]
    pub labels: BTreeMap<String, String>,
    /// Drivers of the engine.
    pub plugins: Vec<Plugin>,
}

/// A driver of an engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Plugin {
    /// Kind of the driver, such as `Volume`.
    pub r#type: String,
    /// Name of the driver.
    pub name: String,
}

/// The reachability and address of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeStatus {
    /// Result of the managers' failure detection.
    pub state: NodeState,
    /// Description of a problem; empty if there is none.
    #[serde(skip_serializing_if = "is_zero")]
    pub message: String,
    /// Address at which other nodes reach this one.
    pub addr: String,
}

/// The reachability of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// No manager has had contact with the node yet.
    #[default]
    #[serde(alias = "")]
    Unknown,
    /// The node does not respond.
    Down,
    /// The node responds.
    Ready,
    /// The node will be down soon. Only Docker's engine uses this state.
    Disconnected,
}

/// The state of a node as a manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ManagerStatus {
    /// True for the holder of the catalog lease, which orders all writes.
    #[serde(skip_serializing_if = "is_zero")]
    pub leader: bool,
    /// Reachability for the other managers.
    pub reachability: Reachability,
    /// Address at which other managers reach this one.
    pub addr: String,
}

/// The reachability of a manager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reachability {
    /// No other manager has had contact with this one yet.
    #[default]
    #[serde(alias = "")]
    Unknown,
    /// The manager does not respond.
    Unreachable,
    /// The manager responds.
    Reachable,
}

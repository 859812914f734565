//! Specs of services and nodes as Docker's API has them: one type for each object, read and written by the daemon and
//! its clients.
//!
//! Every field of the API is here. A field without effect in shoal is either stored and returned unchanged, if no user
//! relies on an effect, or refused by name ([`mod@validate`]). Records store the JSON that these types write; older
//! versions stored what users sent, which these types read too. Source: Docker Engine API v1.50, `ServiceSpec`,
//! `TaskSpec`, `NodeSpec`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::credentials::token::Role;
use crate::json::Unsupported;

pub mod cluster;
pub mod constraint;
pub mod container;
pub mod data;
pub mod data_class;
mod defaults;
pub mod device;
pub mod device_request;
pub mod discovery;
pub(crate) mod encoding;
pub(crate) mod error;
pub mod file;
pub mod generic;
pub mod guard;
mod health;
mod hostname;
pub mod image_volumes;
mod maybe;
mod mode;
pub mod mount;
pub mod node_loss;
mod placement;
mod port_labels;
mod ports;
pub mod rebalance;
mod requirements;
pub mod schedule;
pub mod secret_variables;
pub mod security;
pub mod sent_files;
pub mod standby;
pub mod templates;
mod update;
pub mod validate;
pub mod volume_sharing;

pub use constraint::Constraint;
pub use container::{ContainerSpec, Isolation, LogDriver, STOP_GRACE_NANOS_DEFAULT};
pub use device::DeviceMapping;
pub use device_request::DeviceRequest;
pub use error::SpecError;
pub use file::{ConfigReference, FileReference, FileTarget, SecretReference};
pub use generic::{GenericResource, GenericResources};
pub use health::Healthcheck;
pub use maybe::Maybe;
pub use mode::{Global, GlobalJob, Mode, ModeKind, Replicated, ReplicatedJob};
pub use mount::Mount;
pub use node_loss::OnNodeLoss;
pub use placement::{PREFERENCES_MAX, Placement, Platform, Preference, Spread, SpreadKey};
pub use port_labels::{PortSettings, ProxyVersion};
pub use ports::{EndpointMode, PublishMode, PublishedPort, Transport};
pub use update::{FailureAction, UpdateConfig, UpdateOrder};
pub use validate::validate;
pub(crate) use validate::validate_name;

/// Label with the name of the stack that an object belongs to. Source: Docker, `docker stack deploy`.
pub const LABEL_STACK: &str = "com.docker.stack.namespace";

/// Upper bound on the JSON of a spec in bytes.
pub const SPEC_BYTES_MAX: usize = 256 * 1024;

/// Returns true if a field has its zero value, which Docker omits.
pub(crate) fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The spec of a service: the part that its user writes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceSpec {
    /// Name, unique in the cluster: a DNS label of at most 63 characters.
    pub name: String,
    /// Labels of the service itself.
    pub labels: BTreeMap<String, String>,
    /// The container of each task, and its placement and restart policy.
    pub task_template: TaskTemplate,
    /// Kind of service and number of tasks.
    pub mode: Mode,
    /// Policy for updates; `None` means [`UpdateConfig::swarm_default`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_config: Option<UpdateConfig>,
    /// Policy for rollbacks; `None` means [`UpdateConfig::swarm_default`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_config: Option<UpdateConfig>,
    /// Networks, in the field where older clients set them; see [`ServiceSpec::networks`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Published ports and the mode of service discovery.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub endpoint_spec: Maybe<EndpointSpec>,
}

impl ServiceSpec {
    /// Returns the networks that tasks are attached to: those of the task template, or those of the service if the
    /// template has none.
    pub fn networks(&self) -> &[NetworkAttachment] {
        if self.task_template.networks.is_empty() {
            &self.networks
        } else {
            &self.task_template.networks
        }
    }

    /// Returns the task template with the service's networks filled in.
    pub fn template(&self) -> TaskTemplate {
        TaskTemplate {
            networks: self.networks().to_vec(),
            ..self.task_template.clone()
        }
    }

    /// Returns true if changing from one spec to the other replaces no task.
    pub fn has_same_tasks(&self, other: &Self) -> bool {
        self.template() == other.template() && self.sorted_ports() == other.sorted_ports()
    }

    fn sorted_ports(&self) -> Vec<PortConfig> {
        let mut ports = self.endpoint_spec.ports.clone();
        ports.sort();
        ports
    }

    /// Returns the spec with the tasks of another one: their template, networks and ports.
    #[must_use]
    pub fn with_tasks_of(self, other: Self) -> Self {
        let Self {
            task_template,
            networks,
            endpoint_spec,
            ..
        } = other;
        Self {
            task_template,
            networks,
            endpoint_spec,
            ..self
        }
    }

    /// Returns true for a service that is not a job, but whose tasks are not restarted after they exit with 0.
    pub fn stays_complete(&self) -> bool {
        !self.mode.is_job() && self.task_template.restart_policy.condition != RestartCondition::Any
    }

    /// Returns true if the service's Compose file does not say whether it keeps running or is a one-off step. Its tasks
    /// then show that; see [`crate::value::Slot::keeps_running`]. A user who sets `any` or `none` later has said it.
    pub fn has_implied_restart(&self) -> bool {
        let policy = &self.task_template.restart_policy;
        self.labels
            .contains_key(crate::labels::table::IMPLIED_RESTART.name)
            && (policy.is_absent() || policy.condition == RestartCondition::OnFailure)
    }

    /// Returns true for a service that is not a job, but whose tasks may be done once they exit with 0.
    pub fn may_complete(&self) -> bool {
        self.stays_complete() || self.has_implied_restart()
    }

    /// Returns true for a step of a release that other services wait for. Its work may not be safe to repeat, so a task
    /// that may have started stays on its node.
    pub fn is_migration(&self) -> bool {
        self.labels
            .contains_key(crate::labels::table::MIGRATION.name)
    }

    /// Returns the policy for updates.
    pub fn update_policy(&self) -> UpdateConfig {
        UpdateConfig::effective(self.update_config.as_ref())
    }

    /// Returns the policy for rollbacks.
    pub fn rollback_policy(&self) -> UpdateConfig {
        UpdateConfig::effective(self.rollback_config.as_ref())
    }
}

/// The container, placement and restart policy of a service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskTemplate {
    /// The container to run.
    pub container_spec: ContainerSpec,
    /// A plugin to run instead of a container; not supported.
    #[serde(skip_serializing)]
    pub plugin_spec: Unsupported,
    /// A container that is run outside of the cluster; not supported.
    #[serde(skip_serializing)]
    pub network_attachment_spec: Unsupported,
    /// Limits and reservations of CPU, memory and other resources.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub resources: Maybe<Resources>,
    /// Conditions and delays for restarts.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub restart_policy: Maybe<RestartPolicy>,
    /// Constraints and preferences for the choice of a node.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub placement: Maybe<Placement>,
    /// Networks that each task is attached to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Log driver of the containers; `None` means the node's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
    /// Counter that users increase to replace all tasks without any other change.
    pub force_update: u64,
    /// Kind of runtime, such as a container.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub runtime: Maybe<Runtime>,
}

/// One of the predefined networks that every node has. Services refer to them like to any other network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeNetwork {
    /// A private network of the node with access to the outside.
    #[default]
    Bridge,
    /// The node's own network, with all its interfaces.
    Host,
    /// No network at all.
    None,
}

impl NodeNetwork {
    /// All predefined networks.
    pub const ALL: [Self; 3] = [Self::Bridge, Self::Host, Self::None];

    /// Returns the network's identifier: 64 hexadecimal digits like those of an engine, the same on every node.
    pub fn id(self) -> String {
        hex::encode(Sha256::digest(format!("shoal network {}", self.name())))
    }

    /// Returns the network's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Host => "host",
            Self::None => "none",
        }
    }

    /// Returns the predefined network with this name or identifier; `None` if there is none.
    pub fn named(text: &str) -> Option<Self> {
        // Computing an identifier is costly, and this function is called for each service.
        let is_id = text.len() == 64;
        Self::ALL
            .into_iter()
            .find(|network| network.name() == text || is_id && network.id() == text)
    }
}

impl TaskTemplate {
    /// Returns the predefined network that tasks are attached to.
    pub fn node_network(&self) -> NodeNetwork {
        NodeNetwork::from_attachments(&self.networks)
    }
}

impl NodeNetwork {
    /// Returns the predefined network among these attachments; `bridge` if they name none.
    pub fn from_attachments(networks: &[NetworkAttachment]) -> Self {
        networks
            .iter()
            .find_map(|network| NodeNetwork::named(&network.target))
            .unwrap_or_default()
    }
}

/// The kind of runtime that runs a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Runs a container.
    #[default]
    #[serde(alias = "")]
    Container,
    /// Runs a plugin of the engine; not supported.
    Plugin,
    /// Is run outside of the cluster; not supported.
    Attachment,
}

/// A network that tasks are attached to. Source: Docker Engine API v1.50, `NetworkAttachmentConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkAttachment {
    /// Identifier of the network.
    pub target: String,
    /// Additional DNS names of the tasks in this network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Options of the network's driver; without effect, kept and shown.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_opts: BTreeMap<String, String>,
}

/// Resource limits and reservations of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Resources {
    /// Upper bounds on what the task may use.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub limits: Maybe<Limits>,
    /// Resources that are reserved for the task on its node.
    #[serde(skip_serializing_if = "Maybe::is_absent")]
    pub reservations: Maybe<Reservations>,
    /// Swap in bytes; not supported.
    #[serde(skip_serializing)]
    pub swap_bytes: Unsupported,
    /// Swappiness of the container's memory; not supported.
    #[serde(skip_serializing)]
    pub memory_swappiness: Unsupported,
}

/// Upper bounds on a task's resources; 0 means no limit. Source: Docker Engine API v1.50, `Limit`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// CPU in billionths of a core.
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_zero")]
    pub nano_cpus: u64,
    /// Memory in bytes.
    #[serde(rename = "MemoryBytes", skip_serializing_if = "is_zero")]
    pub memory_bytes: u64,
    /// Number of processes and threads.
    #[serde(rename = "Pids", skip_serializing_if = "is_zero")]
    pub pids: u64,
}

/// Resources that are reserved for a task; 0 reserves nothing. Source: Docker Engine API v1.50, `ResourceObject`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reservations {
    /// CPU in billionths of a core: 500_000_000 is half a core.
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_zero")]
    pub nano_cpus: u64,
    /// Memory in bytes.
    #[serde(rename = "MemoryBytes", skip_serializing_if = "is_zero")]
    pub memory_bytes: u64,
    /// Amounts of generic resources.
    #[serde(rename = "GenericResources", skip_serializing_if = "Vec::is_empty")]
    pub generic_resources: Vec<GenericResource>,
}

/// The conditions and delays for restarting a task that has exited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RestartPolicy {
    /// Outcomes after which a task is restarted.
    pub condition: RestartCondition,
    /// Nanoseconds between a task's end and its successor's start; `None` means 5 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<u64>,
    /// Upper bound on restarts within the window; 0 means no limit.
    pub max_attempts: u64,
    /// Nanoseconds over which restarts are counted; `None` and 0 mean no time limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
}

/// Default delay in nanoseconds between a task's end and its successor's start. Source: Docker, `--restart-delay`.
pub const RESTART_DELAY_NANOS_DEFAULT: u64 = 5_000_000_000;

/// Time after which a running task counts as one that is meant to keep running, if its service does not say.
pub const ONE_OFF_STEP_MAX: Duration = Duration::from_secs(30);

/// The outcomes after which a task is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    /// Never restarts a task.
    None,
    /// Restarts a task that failed.
    OnFailure,
    /// Restarts every task that exits; in a job, only those that failed, because completed ones have done their work.
    #[default]
    #[serde(alias = "")]
    Any,
}

/// The published ports of a service and its mode of service discovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EndpointSpec {
    /// How clients inside the cluster discover the tasks.
    pub mode: EndpointMode,
    /// The published ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
}

/// A published port. Also part of stored records, where all fields are written because the codec is positional. Source:
/// Docker Engine API v1.50, `EndpointPortConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PortConfig {
    /// Label for users, without effect.
    pub name: String,
    /// Transport protocol of the port.
    pub protocol: Transport,
    /// Port inside the container.
    pub target_port: u16,
    /// Port on the nodes; 0 if the cluster chooses one from 30000 to 32767.
    pub published_port: u16,
    /// Published on every node, or only on the nodes of the tasks.
    pub publish_mode: PublishMode,
}

impl Serialize for PortConfig {
    /// Omits an empty name and an unassigned port in formats with field names, as Docker does. The positional codec
    /// writes every field.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;

        let Self {
            name,
            protocol,
            target_port,
            published_port,
            publish_mode,
        } = self;
        let has_name = !name.is_empty() || !serializer.is_human_readable();
        let has_published = *published_port != 0 || !serializer.is_human_readable();
        let count = 3 + usize::from(has_name) + usize::from(has_published);

        let mut fields = serializer.serialize_struct("PortConfig", count)?;
        if has_name {
            fields.serialize_field("Name", name)?;
        }
        fields.serialize_field("Protocol", protocol)?;
        fields.serialize_field("TargetPort", target_port)?;
        if has_published {
            fields.serialize_field("PublishedPort", published_port)?;
        }
        fields.serialize_field("PublishMode", publish_mode)?;
        fields.end()
    }
}

/// The spec of a node: the settings that operators write. Source: Docker Engine API v1.50, `NodeSpec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeSpec {
    /// Name for users, without effect.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Labels that constraints on `node.labels` match.
    pub labels: BTreeMap<String, String>,
    /// Role of the node: worker or manager.
    pub role: Role,
    /// Setting that decides whether the node gets tasks.
    pub availability: Availability,
}

/// An operator's setting for a node's tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// The node gets new tasks.
    #[default]
    Active,
    /// The node keeps its tasks and gets no new ones.
    Pause,
    /// The node's tasks move to other nodes, and it gets no new ones.
    Drain,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specs_of_dockers_client_are_read() {
        let spec: ServiceSpec = crate::json::read(
            r#"{"Name":"web","Labels":{},"TaskTemplate":{"ContainerSpec":{"Image":"lab/web:1","Init":false,
            "DNSConfig":{},"Isolation":"default"},"Resources":{"Limits":{},"Reservations":null},"Placement":{},"ForceUpdate":0,
            "Runtime":"container"},"Mode":{"Replicated":{"Replicas":3}},"EndpointSpec":{"Mode":"vip","Ports":[{"Protocol":"tcp",
            "TargetPort":8080,"PublishedPort":8080,"PublishMode":"ingress"}]}}"#,
        )
        .unwrap();
        assert_eq!(spec.mode.kind(), ModeKind::Replicated { replicas: 3 });
        assert_eq!(spec.endpoint_spec.ports[0].published_port, 8080);
        assert_eq!(spec.update_policy().parallelism, 1);
        assert_eq!(
            spec.task_template.restart_policy.condition,
            RestartCondition::Any
        );
    }
}

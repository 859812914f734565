//! The `deploy` section of a service. Source: compose-spec, `deploy.md`.

use serde::Deserialize;
use shoal_protocol::spec::generic::DiscreteResource;
use shoal_protocol::spec::{EndpointMode, FailureAction, UpdateOrder};

use super::Labels;
use super::scalars::{Duration, Size};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Deploy {
    pub(crate) mode: Option<String>,
    pub(crate) replicas: Option<u64>,
    pub(crate) labels: Labels,
    pub(crate) update_config: Option<UpdateConfig>,
    pub(crate) rollback_config: Option<UpdateConfig>,
    pub(crate) resources: Resources,
    pub(crate) restart_policy: Option<RestartPolicy>,
    pub(crate) placement: Option<Placement>,
    pub(crate) endpoint_mode: EndpointMode,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct UpdateConfig {
    pub(crate) parallelism: Option<i64>,
    pub(crate) delay: Duration,
    pub(crate) failure_action: Option<FailureAction>,
    pub(crate) monitor: Duration,
    pub(crate) max_failure_ratio: f64,
    pub(crate) order: Option<UpdateOrder>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub(crate) limits: Option<Limits>,
    pub(crate) reservations: Option<Reservations>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    pub(crate) cpus: Option<String>,
    pub(crate) memory: Option<Size>,
    /// A negative number means no limit.
    pub(crate) pids: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reservations {
    pub(crate) cpus: Option<String>,
    pub(crate) memory: Option<Size>,
    pub(crate) generic_resources: Vec<GenericResource>,
    pub(crate) devices: Vec<DeviceRequest>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceRequest {
    pub(crate) capabilities: Vec<String>,
    pub(crate) driver: String,
    pub(crate) count: Option<i64>,
    pub(crate) device_ids: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GenericResource {
    pub(crate) discrete_resource_spec: DiscreteResource,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RestartPolicy {
    pub(crate) condition: RestartCondition,
    pub(crate) delay: Option<Duration>,
    pub(crate) max_attempts: u64,
    pub(crate) window: Option<Duration>,
}

/// Swarm's restart conditions. Compose also accepts the values of `restart` for them.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RestartCondition {
    #[serde(alias = "no")]
    None,
    OnFailure,
    #[default]
    #[serde(alias = "always", alias = "unless-stopped")]
    Any,
}

impl From<RestartCondition> for shoal_protocol::spec::RestartCondition {
    fn from(condition: RestartCondition) -> Self {
        match condition {
            RestartCondition::None => Self::None,
            RestartCondition::OnFailure => Self::OnFailure,
            RestartCondition::Any => Self::Any,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Placement {
    pub(crate) constraints: Vec<String>,
    pub(crate) preferences: Vec<Preference>,
    pub(crate) max_replicas_per_node: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Preference {
    pub(crate) spread: String,
}

//! Policies for updates and rollbacks of a service.

use serde::{Deserialize, Serialize, Serializer};

use super::is_zero;

/// The policy for an update or rollback. Source: Docker Engine API v1.50, `ServiceSpec.UpdateConfig`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UpdateConfig {
    /// Number of tasks that are replaced at once; 0 means all.
    pub parallelism: u64,
    /// Nanoseconds between two batches.
    #[serde(skip_serializing_if = "is_zero")]
    pub delay: u64,
    /// Reaction to the failure of an updated task.
    pub failure_action: FailureAction,
    /// Nanoseconds after its start during which a new task's end counts as a failure of the update; 0 means 5 s.
    #[serde(skip_serializing_if = "is_zero")]
    pub monitor: u64,
    /// Tolerated ratio of failed tasks, from 0 to 1.
    #[serde(serialize_with = "serialize_go_float")]
    pub max_failure_ratio: f64,
    /// Order in which the old and the new task of a slot are stopped and started.
    pub order: UpdateOrder,
}

/// Default time in nanoseconds for which a new task is watched. Source: SwarmKit, `defaults.Service`.
const MONITOR_NANOS_DEFAULT: u64 = 5_000_000_000;

/// The reaction to the failure of an updated task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    /// The update stops until an operator intervenes.
    #[default]
    #[serde(alias = "")]
    Pause,
    /// The update continues.
    Continue,
    /// The service returns to its previous spec.
    Rollback,
}

/// The order in which the old and the new task of a slot are stopped and started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The old task ends before the new one starts.
    #[default]
    #[serde(alias = "")]
    StopFirst,
    /// The new task runs before the old one ends.
    StartFirst,
}

impl UpdateConfig {
    /// Returns Swarm's default policy: one task at a time, stop first, watch each for 5 s, pause on failure.
    pub fn swarm_default() -> Self {
        Self {
            parallelism: 1,
            monitor: MONITOR_NANOS_DEFAULT,
            ..Self::default()
        }
    }

    /// Returns true if `failures` exceeds the tolerated ratio for a service with this many replicas.
    pub fn is_exceeded_by(&self, failures: usize, replicas: usize) -> bool {
        self.failure_action != FailureAction::Continue
            && failures as f64 > self.max_failure_ratio * replicas as f64
    }

    /// Returns the policy with defaults filled in, as Swarm does.
    pub fn with_defaults(&self) -> Self {
        Self {
            monitor: if self.monitor == 0 {
                MONITOR_NANOS_DEFAULT
            } else {
                self.monitor
            },
            ..self.clone()
        }
    }

    /// Returns a spec's policy with defaults filled in, or Swarm's default if the spec has none.
    pub(super) fn effective(policy: Option<&Self>) -> Self {
        match policy {
            Some(policy) => policy.with_defaults(),
            None => Self::swarm_default(),
        }
    }
}

impl FailureAction {
    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Continue => "continue",
            Self::Rollback => "rollback",
        }
    }
}

impl UpdateOrder {
    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::StopFirst => "stop-first",
            Self::StartFirst => "start-first",
        }
    }
}

/// Writes 0 and 1 without a fraction, as Go does.
fn serialize_go_float<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if *number == 0.0 || *number == 1.0 {
        serializer.serialize_u64(*number as u64)
    } else {
        serializer.serialize_f64(*number)
    }
}

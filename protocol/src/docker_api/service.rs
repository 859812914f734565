//! Services as Docker's API shows them.

use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

use super::Version;
use crate::spec::{EndpointSpec, ModeKind, PortConfig, ServiceSpec};
use crate::value::UpdateState;

/// A service of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Service {
    /// Identifier of the service.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the spec.
    pub version: Version,
    /// Time of creation.
    pub created_at: String,
    /// Time of the last write to the spec.
    pub updated_at: String,
    /// The spec that the user wrote last.
    pub spec: ServiceSpec,
    /// The spec before that, which a rollback restores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<ServiceSpec>,
    /// Published ports and virtual addresses.
    pub endpoint: Endpoint,
    /// State of the last update; `None` if there was none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    /// Number of tasks; only filled for `?status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    /// Number and time of the last run; `None` if the service is not a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// shoal's own field; `None` if no task of a current replica was restarted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarts: Option<Restarts>,
}

/// How often the tasks of a service were restarted after they had ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Restarts {
    /// Number of restarts.
    pub count: u64,
    /// Time of the last one.
    pub last_at: String,
    /// Why that task had ended.
    pub last_cause: String,
}

/// The published ports and virtual addresses of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Endpoint {
    /// The user's settings. `None`, which is written as an empty object, if the service has neither ports nor networks.
    #[serde(serialize_with = "none_as_empty")]
    pub spec: Option<EndpointSpec>,
    /// Published ports with the numbers that were assigned to them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
    /// Virtual addresses: one for each network, and a second one if the network has IPv6.
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// The virtual address of a service in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct VirtualIp {
    /// Identifier of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Address with prefix length.
    pub addr: String,
}

/// Serializes `None` as an empty object, and writes the list of ports even if it is empty.
fn none_as_empty<S: Serializer>(
    spec: &Option<EndpointSpec>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match spec {
        Some(EndpointSpec { mode, ports }) => {
            let mut object = serializer.serialize_struct("EndpointSpec", 2)?;
            object.serialize_field("Mode", mode)?;
            object.serialize_field("Ports", ports)?;
            object.end()
        }
        None => serializer.collect_map(std::iter::empty::<((), ())>()),
    }
}

/// The state of a service's last update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UpdateStatus {
    /// Phase of the update.
    pub state: UpdateState,
    /// Time when the update began.
    pub started_at: String,
    /// Time when the update ended; `None` while it is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<String>,
    /// Human-readable description of the state, with the reason for a failure.
    pub message: String,
}

impl Service {
    /// Returns the number of tasks that have to complete; `None` for a service that keeps running. It needs the status.
    pub fn total_completions(&self) -> Option<u64> {
        let status = self.service_status.as_ref();
        let (desired, completed) = status.map_or((0, 0), |status| {
            (status.desired_tasks, status.completed_tasks)
        });
        match self.spec.mode.kind() {
            ModeKind::Replicated { .. } | ModeKind::Global => {
                self.completed_replicas().map(|_| desired.max(completed))
            }
            ModeKind::ReplicatedJob { completions, .. } => Some(completions),
            ModeKind::GlobalJob => Some(desired + completed),
        }
    }

    /// Returns the state of the last update, if there was one.
    pub fn update_state(&self) -> Option<UpdateState> {
        self.update_status.as_ref().map(|update| update.state)
    }

    /// Returns the runs of a scheduled job; `None` for other services.
    pub fn schedule(&self) -> Option<&ScheduleStatus> {
        self.job_status.as_ref()?.schedule.as_ref()
    }

    /// Returns the numbers of running and of desired tasks. The latter decreases as tasks complete permanently. Both
    /// are 0 if tasks were not counted.
    pub fn counts(&self) -> (u64, u64) {
        let Some(status) = self.service_status else {
            return (0, 0);
        };

        let desired = match self.spec.mode.kind() {
            ModeKind::ReplicatedJob { completions, .. } => status
                .desired_tasks
                .min(completions.saturating_sub(status.completed_tasks)),
            ModeKind::Replicated { .. } | ModeKind::Global | ModeKind::GlobalJob => status
                .desired_tasks
                .saturating_sub(self.completed_replicas().unwrap_or(0)),
        };
        (status.running_tasks, desired)
    }

    /// Returns the number of replicas that have completed and are not restarted, such as those of a migration.
    /// Returns `None` if there are none, and for a job.
    pub fn completed_replicas(&self) -> Option<u64> {
        let completed = self.service_status?.completed_tasks;
        (self.spec.may_complete() && completed > 0).then_some(completed)
    }
}

impl UpdateState {
    /// Returns Docker's name of the state.
    pub fn name(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }
}

/// The numbers of a service's tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceStatus {
    /// Tasks that are running.
    pub running_tasks: u64,
    /// Tasks that are meant to run.
    pub desired_tasks: u64,
    /// Tasks of a job that have completed.
    pub completed_tasks: u64,
}

/// The number and time of a job's last run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct JobStatus {
    /// Number of the run, from 0.
    pub job_iteration: Version,
    /// Time when the last run began.
    pub last_execution: String,
    /// The runs of a scheduled job; `None` for other jobs. Docker's API lacks this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleStatus>,
}

/// The runs of a scheduled job. Times are in RFC 3339 format, and empty if there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ScheduleStatus {
    /// True while a run is in progress.
    pub running: bool,
    /// True from a failure until a run succeeds.
    pub failing: bool,
    /// Time of the run that was started last.
    pub last_run: String,
    /// Time of the next run.
    pub next_run: String,
    /// Time of the last run that succeeded.
    pub last_success: String,
    /// Time of the last run that failed or was missed.
    pub last_failure: String,
    /// The cause of that failure.
    pub error: String,
    /// Identifier of the task whose log has details of that failure; empty if there is none.
    pub failed_task: String,
    /// Number of runs that were skipped because another was in progress.
    pub skipped: u64,
}

/// The response to `GET /shoal/services/{name}/rebalance`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RebalanceStatus {
    /// True while the service is being rebalanced.
    pub active: bool,
    /// The move in progress if `active` is true; otherwise the moves that a rebalancing would make.
    pub moves: Vec<PlannedMove>,
    /// The reason why no rebalancing can begin; empty if one can.
    pub refusal: String,
    /// Number of tasks that the last rebalancing has moved; `None` if the service was changed since.
    pub moved: Option<u64>,
    /// The reason why the last rebalancing stopped early; empty if it did not.
    pub error: String,
}

/// The move of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PlannedMove {
    /// Name of the replica, such as `web.2`.
    pub task: String,
    /// Host name of the source node.
    pub from: String,
    /// Host name of the destination node.
    pub to: String,
}

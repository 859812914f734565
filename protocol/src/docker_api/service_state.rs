//! The facts about services by which a release is judged. Source: shoal's own API, `GET /shoal/release/state`.
//!
//! Docker's objects have most of these only as text, or not at all.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::TaskBlocker;
use crate::spec::ServiceSpec;
use crate::task::TaskState;
use crate::value::UpdateState;

/// The state of some services, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceStates {
    /// False if the node does not reach a majority of the voters, so that its view may be out of date.
    pub has_quorum: bool,
    /// The services.
    pub services: Vec<ServiceState>,
}

/// The state of one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ServiceState {
    /// Identifier of the service.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of its last write.
    pub index: u64,
    /// Its spec as clients see it.
    pub spec: ServiceSpec,
    /// What the tag of its image was resolved to, which that spec does not show.
    pub resolved_images: Vec<String>,
    /// The spec that a rollback of this service alone restores, with its resolved images.
    pub previous_spec: Option<ServiceSpec>,
    /// State of its last update; `None` if that has not begun, or replaces no task.
    pub update: Option<UpdateState>,
    /// The message of that update, for users.
    pub message: String,
    /// True while the cluster guards its update, and so limits the time that new tasks take to start.
    pub is_guarded: bool,
    /// True if it has a writable mount that its replicas do not share, or keeps a volume of its image.
    pub has_data: bool,
    /// True if it has no route, and its tasks are known to listen on no port.
    pub is_worker: bool,
    /// True for a job with a schedule.
    pub is_scheduled: bool,
    /// Its tasks by slot, and within a slot the newest first.
    pub tasks: Vec<TaskSummary>,
}

/// The state of one task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaskSummary {
    /// Identifier of the task.
    #[serde(rename = "ID")]
    pub id: String,
    /// Number of its slot; `None` for a global service.
    pub slot: Option<u32>,
    /// Identifier of its node; empty until one is chosen.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The state that its node has reported; orphaned if that node is down.
    pub state: TaskState,
    /// The state that the managers want: ready, running, shutdown or remove.
    pub desired: TaskState,
    /// True if it has the service's current spec. The task of a job also has to belong to the last run.
    pub is_up_to_date: bool,
    /// True if it gets new traffic: it is healthy, and no guard holds it back or keeps it in reserve.
    pub is_serving: bool,
    /// True if it has failed while its daemon was away, as in a reboot.
    pub is_interrupted: bool,
    /// The TCP ports on which it is known to listen.
    pub ports: BTreeSet<u16>,
    /// What keeps it from running, or from being known to run.
    pub blocker: Option<Blocker>,
    /// Its error, the reason why it waits, or the progress of its image pull, for users.
    pub remark: String,
}

/// What a task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blocker {
    /// It fits on no node.
    NoSuitableNode,
    /// Its data is not available.
    Data,
    /// Its node is pulling its image.
    Pull,
    /// It has started, and is late to listen on its port.
    NotListening,
    /// Its node is down, silent or has only just returned, so its last report may be out of date.
    StaleReport,
}

impl ServiceState {
    /// Returns its spec with the resolved images, so that writing it again replaces no task.
    pub fn full_spec(&self) -> ServiceSpec {
        let mut spec = self.spec.clone();
        let container = &mut spec.task_template.container_spec;
        container.resolved_images.clone_from(&self.resolved_images);
        spec
    }
}

impl TaskSummary {
    /// Returns true if the task is meant to run.
    pub fn is_wanted(&self) -> bool {
        self.desired <= TaskState::Running
    }

    /// Returns true if the task has failed by itself.
    pub fn has_crashed(&self) -> bool {
        self.state == TaskState::Failed && !self.is_interrupted
    }

    /// Sets the remark and the blocker from the texts of a status, which is all that released records have.
    pub fn set_status(&mut self, message: &str, error: &str) {
        let is_pulling = self.state == TaskState::Preparing
            && error.is_empty()
            && message != TaskState::Preparing.name();
        if is_pulling { message } else { error }.clone_into(&mut self.remark);

        self.blocker = match (self.state, TaskBlocker::parse(error)) {
            _ if is_pulling => Some(Blocker::Pull),
            (TaskState::Orphaned, _) => Some(Blocker::StaleReport),
            (TaskState::Pending, Some(TaskBlocker::NoSuitableNode)) => {
                Some(Blocker::NoSuitableNode)
            }
            (TaskState::Pending, _) if !error.is_empty() => Some(Blocker::Data),
            (TaskState::Starting, Some(TaskBlocker::NotListening)) => Some(Blocker::NotListening),
            _ => None,
        };
    }
}

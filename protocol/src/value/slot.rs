//! The tasks that the managers want in a slot of a service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::TemplateRef;
use crate::id::{NodeId, TaskId};
use crate::spec::{GenericResources, PortConfig};
use crate::task::TaskState;
use crate::time::WallTime;

/// A slot with its current and past tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// Tasks, the newest first. Those with a desired state up to running are current: one, two during a start-first
    /// update, or three if the newer one is lost. The others are history: at most
    /// [`crate::settings::ClusterSettings::task_history`] that have ended, and some that are still shutting down.
    pub tasks: Vec<SlotTask>,
    /// The node on which the slot's last task kept data ([`super::TaskReport::keeps_data`]). Unlike reports, this survives the
    /// loss of that node.
    pub home: Option<NodeId>,
    /// Why tasks are replaced, where that is no error and so not in their notes.
    pub reasons: BTreeMap<TaskId, String>,
    /// The last task that has passed the check of a guarded update, and the time of that by its node's clock.
    pub passed: Option<(TaskId, WallTime)>,
    /// `None` until the first restart.
    pub restarts: Option<Restarts>,
    /// True once a task of a service with [an implied restart](crate::spec::ServiceSpec::has_implied_restart) has
    /// proved to be no one-off step. False below [`crate::Level::IMPLIED_RESTARTS`].
    pub keeps_running: bool,
}

/// How often the restart policy has replaced a task that had ended. Unlike the history, this is never trimmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// Number of restarts.
    pub count: u64,
    /// Time of the last one.
    pub last: WallTime,
    /// Why that task had ended.
    pub cause: String,
}

impl Restarts {
    /// Returns the sum of both counts, with the later restart.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let count = self.count.saturating_add(other.count);
        let later = if other.last < self.last { self } else { other };
        Self { count, ..later }
    }
}

impl Slot {
    /// Returns why a task waits, is being replaced or was replaced; empty if there is nothing to explain.
    pub fn reason<'a>(&'a self, task: &'a SlotTask) -> &'a str {
        match self.reasons.get(&task.id) {
            Some(reason) if task.note.is_empty() => reason,
            None if task.note.is_empty() && task.desired == TaskState::Ready => {
                "held back until its predecessor has stopped"
            }
            Some(_) | None => &task.note,
        }
    }

    /// Returns a slot with these tasks, which have kept no data.
    pub fn new(tasks: Vec<SlotTask>) -> Self {
        Self {
            tasks,
            ..Slot::default()
        }
    }

    /// Returns the tasks that are meant to run.
    pub fn current(&self) -> impl Iterator<Item = &SlotTask> {
        self.tasks
            .iter()
            .filter(|task| task.desired <= TaskState::Running)
    }
}

/// A task of a slot: its desired state, which the holder of the shard lease writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotTask {
    /// Identifier of the task.
    pub id: TaskId,
    /// Node that runs the task; `None` while no node is eligible.
    pub node: Option<NodeId>,
    /// Desired state: ready, running, shutdown or remove.
    pub desired: TaskState,
    /// Time of creation.
    pub created: WallTime,
    /// Index of the service whose spec the task runs.
    pub index: u64,
    /// Template that the task runs, inline or by hash. The store resolves both forms to JSON.
    pub template: TemplateRef,
    /// Published ports of the service at that index.
    pub ports: Vec<PortConfig>,
    /// The reason why the task has no node, or why the managers ended it before its node did; empty otherwise.
    pub note: String,
    /// The last state that the node had reported when the managers ended the task because the node failed; `None`
    /// otherwise.
    pub last_seen: Option<TaskState>,
    /// Generic resources of the node that were assigned to the task.
    pub generic: GenericResources,
}

//! The progress of rebalancing a service's tasks, as a part of the service's record.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TaskId};
use crate::record::SlotName;

/// The last rebalancing of a service since its spec was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// True if a user asked for it, false if the service's label did.
    pub is_requested: bool,
    /// Number of tasks that have moved.
    pub moved: u64,
    /// The current step.
    pub state: RebalanceState,
}

/// A step of a rebalancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebalanceState {
    /// The next move has to be chosen.
    Pending,
    /// One task is being replaced.
    Moving(TaskMove),
    /// No move is left.
    Completed,
    /// The rebalancing has stopped for this reason.
    Failed(String),
}

/// The replacement of a task by one on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskMove {
    /// The slot of the task.
    pub slot: SlotName,
    /// The task that is replaced.
    pub task: TaskId,
    /// The node of that task.
    pub from: NodeId,
    /// The node of its successor.
    pub to: NodeId,
}

impl Rebalance {
    /// Returns a rebalancing that has not moved a task yet.
    pub fn new(is_requested: bool) -> Self {
        Self {
            is_requested,
            moved: 0,
            state: RebalanceState::Pending,
        }
    }

    /// Returns the move that is in progress.
    pub fn moving(&self) -> Option<TaskMove> {
        if let RebalanceState::Moving(task_move) = self.state {
            Some(task_move)
        } else {
            None
        }
    }

    /// Returns true until the rebalancing has completed or failed.
    pub fn is_active(&self) -> bool {
        matches!(
            self.state,
            RebalanceState::Pending | RebalanceState::Moving(_)
        )
    }
}

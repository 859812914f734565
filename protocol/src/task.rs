//! The states of a task, in Swarm's order.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The state of a task. A task only moves forward through the states, in the order of the variants.
///
/// Source: Docker Engine API v1.50, `TaskState`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// The task was created.
    #[default]
    New,
    /// The task waits for a node.
    Pending,
    /// The task has a node.
    Assigned,
    /// The node has checked the task and accepted it.
    Accepted,
    /// The node prepares the image and the container.
    Preparing,
    /// The container can be started at once.
    Ready,
    /// The container is being started.
    Starting,
    /// The container runs.
    Running,
    /// The container exited on its own with exit code 0.
    Complete,
    /// The task was stopped on request.
    Shutdown,
    /// The container exited with an error.
    Failed,
    /// The node refused the task or failed to prepare it.
    Rejected,
    /// The task is to be removed with everything that it left behind.
    Remove,
    /// The task's node is gone. Derived from the membership view, never stored.
    Orphaned,
}

impl TaskState {
    /// Every state, in order.
    pub const ALL: [TaskState; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// Returns true if no container of the task runs or will run.
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Returns the name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for TaskState {
    type Err = UnknownTaskState;
    fn from_str(text: &str) -> Result<Self, UnknownTaskState> {
        Self::ALL
            .into_iter()
            .find(|state| state.name() == text)
            .ok_or_else(|| UnknownTaskState(text.to_owned()))
    }
}

/// Error for a string that is not the name of a task state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a task state")]
pub struct UnknownTaskState(pub String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_back_and_are_in_order() {
        for pair in TaskState::ALL.windows(2) {
            assert!(pair[0] < pair[1]);
        }
        for state in TaskState::ALL {
            assert_eq!(state.name().parse(), Ok(state));
        }
        assert!("nosuch".parse::<TaskState>().is_err());
    }
}

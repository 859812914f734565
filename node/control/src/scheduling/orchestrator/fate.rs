//! The vocabulary of the reconciler's decision about a task. `reconcile/decide.rs` makes the decision.

/// What happens to a task that is meant to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fate {
    /// It keeps its place.
    Stay,
    /// Its node is lost. Nothing starts in its place for now.
    WaitForNode,
    /// It stops once its successor has reached `keep_until`.
    Replace { reason: Reason, keep_until: Stage },
}

/// How far the replacement of a task has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The replacement is decided, and no usable successor has a node.
    Decided,
    /// The successor has a node.
    Placed,
    /// That node has its image and could start it.
    Ready,
    /// It runs and is healthy.
    Running,
    /// It has passed the check of its guarded update, if there is one, and has taken over the traffic.
    Passed,
    /// It has also outlasted the watch.
    Proven,
}

impl Stage {
    /// Tells users how long a task is kept.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Decided => "stopping",
            Self::Placed => "kept until its successor has a node",
            Self::Ready => "kept until its successor is ready to start",
            Self::Running => "kept until its successor runs",
            Self::Passed => "kept until its successor responds well",
            Self::Proven => "kept until its successor has proved itself",
        }
    }
}

/// Why a task is replaced or stopped. The text is shown to users.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// It has exited without an error.
    #[error("it has exited")]
    Exited,
    /// It has failed or was rejected, with this error.
    #[error("{0}")]
    Failed(String),
    /// The guard of its update has rejected it, for this cause.
    #[error("{0}")]
    FailedGuard(String),
    /// Its node is lost and not waited for.
    #[error("its node failed")]
    NodeLost,
    /// It has to leave its node.
    #[error("{0}")]
    Evicted(Eviction),
    /// It does not run the desired version.
    #[error("its service was updated or rolled back")]
    Outdated,
    /// It was to replace a task that can stay after all.
    #[error("cancelled: the original task serves again")]
    Cancelled,
    /// It could have stayed after all, but that was known too late.
    #[error("its replacement had already begun")]
    Overtaken,
    /// It was out of service while the cluster had no quorum.
    #[error("a provisional task took its place")]
    Provisional,
    /// A deployment or a switchover holds its service.
    #[error("its data or ports are being handed over")]
    Held,
    /// Its slot is removed.
    #[error("its service was scaled down or removed")]
    Surplus,
    /// It belongs to a global service that no longer runs on its node.
    #[error("its node is drained or does not satisfy the constraints")]
    NodeExcluded,
    /// It belongs to a job whose run is over, or whose work another task has done.
    #[error("its job no longer needs it")]
    JobOver,
}

impl Reason {
    /// Returns whether the reason goes into the task's note, which Docker's API shows as an error.
    pub(super) fn is_noted(&self) -> bool {
        matches!(
            self,
            Self::Failed(_)
                | Self::FailedGuard(_)
                | Self::NodeLost
                | Self::Evicted(_)
                | Self::Cancelled
                | Self::Provisional
        )
    }
}

/// Why a task has to leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Eviction {
    /// The data of its volume is on another node now.
    #[error("its volume was superseded")]
    VolumeSuperseded,
    /// The node is drained.
    #[error("its node is drained")]
    Drain,
    /// The node's machine is shutting down.
    #[error("its node is shutting down")]
    Shutdown,
    /// The node's disk or container runtime has failed.
    #[error("its node is unfit")]
    Unfit,
    /// A backup of its volume waits for it to stop.
    #[error("its volume is being backed up")]
    Backup,
    /// A move of its volume waits for it to stop.
    #[error("its volume is being moved")]
    VolumeMove,
    /// A rebalancing has chosen it.
    #[error("its service is rebalanced")]
    Rebalance,
    /// The node's labels or description have changed.
    #[error("its node does not satisfy the constraints any more")]
    Constraints,
}

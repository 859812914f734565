//! The ways in which a service and a release fail. Texts from nodes are carried for users, and no decision reads them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{CompletedRollback, Unhealthy, UpdateMessage};

use crate::need::Need;

/// Upper bound on the length of a cause in one line.
const SUMMARY_CHARS_MAX: usize = 300;

/// Why a service has failed. The wording for updates is that of Docker's client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Failure {
    /// Its update has failed with this message, and is paused.
    #[error("service update paused: {0}")]
    UpdatePaused(String),
    /// Its update has failed with this message, and the cluster rolls it back.
    #[error("service rolled back: {0}")]
    RolledBack(String),
    /// Its rollback has failed with this message.
    #[error("service rollback paused: {0}")]
    RollbackPaused(String),
    /// A task has failed with this error, and no other follows.
    #[error("a task has failed, and its restart policy does not restart it: {0}")]
    NotRestarted(String),
    /// A job has ended without doing all its work.
    #[error("job failed: {failed} of {total} tasks failed and are not retried: {error}")]
    Job {
        /// Number of tasks that have failed.
        failed: u64,
        /// Number of tasks of the run.
        total: u64,
        /// The error of one of them.
        error: String,
    },
    /// A task has failed with this error after the update had completed.
    #[error("the new version has crashed: {0}")]
    Crashed(String),
    /// A task that has to keep running has exited with 0.
    #[error(
        "it exited with status 0, but has to keep running; if it should run only once, set 'restart: \"no\"'"
    )]
    Exited,
    /// Its tasks keep failing, the last one with this error.
    #[error("its tasks keep failing: {0}")]
    CrashLoop(String),
    /// Its tasks keep exiting with 0.
    #[error(
        "its tasks keep exiting with status 0; if it should run only once, set 'restart: \"no\"'"
    )]
    ExitLoop,
    /// Nodes keep rejecting its tasks, the last one with this error.
    #[error("its tasks keep being rejected: {0}")]
    Rejected(String),
    /// A task does not listen, as its node has diagnosed.
    #[error("a task {0} (--timeout waits longer)")]
    NotListening(String),
    /// A published port has a new target, but the tasks still listen on its former one.
    #[error("port {published} now leads to port {target}, but its tasks listen on port {former}")]
    WrongTarget {
        /// The published port.
        published: u16,
        /// Its new target.
        target: u16,
        /// Its target before.
        former: u16,
    },
    /// A task gets no node, for this reason.
    #[error("{0}")]
    Unplaced(String),
    /// The node of a task is down or silent, and no other task replaces it.
    #[error("the node of a task does not respond; see 'shoal node ls'")]
    NodeLost,
    /// The node of a migration was lost while it ran.
    #[error(
        "its node was lost while it ran, so its outcome is unknown; check its work, as the next deployment runs it again"
    )]
    OutcomeUnknown,
    /// The user's timeout has elapsed.
    #[error("timed out after {timeout:?}{}", describe(task.as_ref()))]
    TimedOut {
        /// The timeout.
        timeout: Duration,
        /// The state of a task that is late, and its remark.
        task: Option<(TaskState, String)>,
    },
    /// No further task has got ready for this long.
    #[error("no progress for {} minutes{}; use --timeout to wait longer", limit.as_secs() / 60, describe(task.as_ref()))]
    NoProgress {
        /// The time that was allowed.
        limit: Duration,
        /// The state of a task that is late, and its remark.
        task: Option<(TaskState, String)>,
    },
}

impl Failure {
    /// Returns the failure of an update from the message of its completed rollback, which repeats the update's own.
    pub(crate) fn after_rollback(message: &str) -> Self {
        match CompletedRollback::parse(message) {
            CompletedRollback::AfterFailure(reason) => Self::RolledBack(reason.to_owned()),
            CompletedRollback::Unexplained => Self::RolledBack(message.to_owned()),
        }
    }

    /// Returns true if the nodes, and not the version, are to blame.
    pub fn is_fault_of_node(&self) -> bool {
        matches!(
            self,
            Self::NodeLost | Self::OutcomeUnknown | Self::Unplaced(_)
        )
    }

    /// Returns the task and the cause in the message of a failed update.
    pub fn blame(&self) -> Option<(&str, &str)> {
        let (Self::UpdatePaused(message)
        | Self::RolledBack(message)
        | Self::RollbackPaused(message)) = self
        else {
            return None;
        };
        match UpdateMessage::parse(message)? {
            UpdateMessage::Failed { task, cause, .. } => Some((task, cause)),
            UpdateMessage::InProgress { .. } => None,
        }
    }

    /// Returns the reason for a failed update without the wording of Docker's API; `None` for any other failure.
    pub fn in_plain_words(&self) -> Option<String> {
        let (_, cause) = self.blame()?;
        Some(match Unhealthy::parse(cause) {
            Some(Unhealthy { output: "" }) => "its health check failed".to_owned(),
            Some(Unhealthy { output }) => format!("its health check failed: {output}"),
            None if cause.is_empty() => "it exited with 0".to_owned(),
            None => cause.trim_start_matches("task: ").to_owned(),
        })
    }
}

fn describe(task: Option<&(TaskState, String)>) -> String {
    match task {
        Some((state, remark)) if remark.is_empty() => {
            format!(", with a task in state {}", state.name())
        }
        Some((state, remark)) => format!(", with a task in state {}: {remark}", state.name()),
        None => String::new(),
    }
}

/// Why a release has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Cause {
    /// A service has failed.
    #[error("{name}: {failure}")]
    Service {
        /// Its name.
        name: String,
        /// How it has failed.
        failure: Failure,
    },
    /// A service was not written, because a dependency has failed.
    #[error(
        "{service} {}, as {dependency} did not {need}: {failure}",
        if *is_new { "is not deployed" } else { "is left as it was" }
    )]
    Dependency {
        /// The name of the service that waited.
        service: String,
        /// True if it was to be created.
        is_new: bool,
        /// The name of the dependency.
        dependency: String,
        /// What was needed of that.
        need: Need,
        /// How it has failed.
        failure: Failure,
    },
    /// A route that has to work does not.
    #[error(
        "the site {}",
        if *has_worked {
            "responded before this deployment, and fails now"
        } else {
            "does not respond well, so nothing shows that this version works"
        }
    )]
    Route {
        /// Its host name and path.
        name: String,
        /// True if it passed its check before the release.
        has_worked: bool,
    },
    /// The service with this name still runs, although another one has to take over its data or its ports.
    #[error("failed to stop {0} in time; see 'shoal service ps {0}'")]
    NotStopped(String),
    /// The migration with this name, which an earlier release has started, has outlasted the limit of the wait for it.
    #[error(
        "{0}, which an earlier deployment has started, still runs; wait for it, or stop it with 'shoal service rm {0}'"
    )]
    Migrating(String),
    /// A write, a copy or a pull was refused with this message.
    #[error("{0}")]
    Refused(String),
}

impl Cause {
    /// Returns the cause in one line that can stand alone, as in the history or in an alert.
    pub fn summary(&self) -> String {
        let text = match self {
            Self::Route {
                name,
                has_worked: true,
            } => format!("{name} responded before, and failed afterwards"),
            Self::Route {
                name,
                has_worked: false,
            } => format!("{name} does not respond well"),
            Self::Service { .. }
            | Self::Dependency { .. }
            | Self::NotStopped(_)
            | Self::Migrating(_)
            | Self::Refused(_) => {
                let plain = self
                    .culprit()
                    .and_then(|(name, failure)| Some((name, failure.in_plain_words()?)));
                match plain {
                    Some((name, reason)) => format!("the new version of {name} failed: {reason}"),
                    None => self.to_string(),
                }
            }
        };
        let words = text.split_whitespace();
        Vec::from_iter(words)
            .join(" ")
            .chars()
            .take(SUMMARY_CHARS_MAX)
            .collect()
    }

    /// Returns the service that has failed, if one has, and how.
    pub fn culprit(&self) -> Option<(&str, &Failure)> {
        match self {
            Self::Service { name, failure }
            | Self::Dependency {
                dependency: name,
                failure,
                ..
            } => Some((name, failure)),
            Self::Route { .. } | Self::NotStopped(_) | Self::Migrating(_) | Self::Refused(_) => {
                None
            }
        }
    }
}

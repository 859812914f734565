//! The texts in the status of a task or an update that nodes and clients react to.
//!
//! Docker's API and the released record formats have a message there, but no code. So these texts are part of both
//! formats: only these types write and parse them, and they are never reworded.

use std::fmt;

/// What keeps a task from running. It is displayed as the start of the task's error, which details may follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskBlocker {
    /// The task does not fit on any node. Source: SwarmKit, `scheduler.noSuitableNode`.
    NoSuitableNode,
    /// The container runs, but accepts no connection on the port of a route.
    NotListening,
}

impl TaskBlocker {
    /// Recognises the error of a task.
    pub fn parse(error: &str) -> Option<Self> {
        [Self::NoSuitableNode, Self::NotListening]
            .into_iter()
            .find(|blocker| error.starts_with(blocker.prefix()))
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::NoSuitableNode => "no suitable node",
            Self::NotListening => "listens on ",
        }
    }
}

impl fmt::Display for TaskBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.prefix())
    }
}

/// The error of a task that was stopped because its health check failed. Source: moby, `ErrContainerUnhealthy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unhealthy<'a> {
    /// The output of the last check; may be empty.
    pub output: &'a str,
}

impl<'a> Unhealthy<'a> {
    const TEXT: &'static str = "dockerexec: unhealthy container";

    /// Reads the error of a task, in which the exit code comes first.
    pub fn parse(error: &'a str) -> Option<Self> {
        let (_, rest) = error.split_once(Self::TEXT)?;
        let output = rest.trim_prefix(": ");
        Some(Self { output })
    }
}

impl fmt::Display for Unhealthy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::TEXT)?;
        if self.output.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.output)
    }
}

/// The message of an update whose rollback has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompletedRollback<'a> {
    /// No reason is given, as when a user asked for the rollback.
    Unexplained,
    /// The update had failed for this reason.
    AfterFailure(&'a str),
}

impl<'a> CompletedRollback<'a> {
    /// Reads the message of an update in the state `rollback_completed`.
    pub fn parse(message: &'a str) -> Self {
        match message.strip_prefix("rollback completed: ") {
            Some(reason) => Self::AfterFailure(reason),
            None => Self::Unexplained,
        }
    }
}

impl fmt::Display for CompletedRollback<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unexplained => f.write_str("rollback completed"),
            Self::AfterFailure(reason) => write!(f, "rollback completed: {reason}"),
        }
    }
}

/// The message of an update that is in progress or has failed. Source: SwarmKit, `orchestrator/update`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateMessage<'a> {
    /// The update is in progress.
    InProgress {
        /// What it waits for; may be empty.
        reason: &'a str,
    },
    /// A task has failed the update.
    Failed {
        /// What happened to the update, such as `update paused`.
        consequence: &'a str,
        /// ID of the task.
        task: &'a str,
        /// Its error; may be empty.
        cause: &'a str,
    },
}

impl<'a> UpdateMessage<'a> {
    /// The start of the reason once all new tasks serve.
    pub const WATCHING: &'static str = "watching the new version";

    const IN_PROGRESS: &'static str = "update in progress";
    const DUE_TO: &'static str = " due to failure or early termination of task ";

    /// Parses such a message. The message of a failure may have a prefix.
    pub fn parse(message: &'a str) -> Option<Self> {
        if let Some(rest) = message.strip_prefix(Self::IN_PROGRESS) {
            let reason = rest.trim_start_matches(": ");
            return Some(Self::InProgress { reason });
        }

        let (consequence, rest) = message.split_once(Self::DUE_TO)?;
        let (task, cause) = rest.split_once(": ").unwrap_or((rest, ""));
        Some(Self::Failed {
            consequence,
            task,
            cause,
        })
    }
}

impl fmt::Display for UpdateMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = match *self {
            Self::InProgress { reason } => {
                f.write_str(Self::IN_PROGRESS)?;
                reason
            }
            Self::Failed {
                consequence,
                task,
                cause,
            } => {
                write!(f, "{consequence}{}{task}", Self::DUE_TO)?;
                cause
            }
        };

        if detail.is_empty() {
            return Ok(());
        }
        write!(f, ": {detail}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_are_read_and_written_as_released_daemons_do() {
        let failed = |cause| UpdateMessage::Failed {
            consequence: "update paused",
            task: "t1",
            cause,
        };
        let paused = "update paused due to failure or early termination of task t1";

        for (text, message) in [
            (
                "update in progress",
                UpdateMessage::InProgress { reason: "" },
            ),
            (
                "update in progress: a: b",
                UpdateMessage::InProgress { reason: "a: b" },
            ),
            (paused, failed("")),
            (&format!("{paused}: a: b"), failed("a: b")),
        ] {
            assert_eq!(UpdateMessage::parse(text), Some(message));
            assert_eq!(message.to_string(), text);
        }
    }

    #[test]
    fn task_errors_of_released_daemons_are_recognised() {
        for (error, want) in [
            (
                "no suitable node (1 node not ready)",
                Some(TaskBlocker::NoSuitableNode),
            ),
            ("listens on no port", Some(TaskBlocker::NotListening)),
            ("task: non-zero exit (1)", None),
        ] {
            assert_eq!(TaskBlocker::parse(error), want, "{error}");
        }
    }

    #[test]
    fn rollbacks_are_read_and_written_as_released_daemons_do() {
        for (message, rollback) in [
            ("rollback completed", CompletedRollback::Unexplained),
            (
                "rollback completed: a: b",
                CompletedRollback::AfterFailure("a: b"),
            ),
        ] {
            assert_eq!(CompletedRollback::parse(message), rollback);
            assert_eq!(rollback.to_string(), message);
        }
    }
}

//! The error of the processes that start or enter a container.

use std::io;

/// The reason why a container does not run.
#[derive(Debug, thiserror::Error)]
pub enum SuperviseError {
    /// The task's settings cannot work on any node.
    #[error("{0}")]
    Invalid(String),
    /// The kernel or the runtime failed.
    #[error("{0}")]
    Failed(String),
    /// Another supervisor has started the container, so nothing is wrong.
    #[error("another supervisor has started the container")]
    AlreadyStarted,
}

impl SuperviseError {
    pub(super) fn io(what: &str, error: impl Into<io::Error>) -> Self {
        Self::Failed(format!("{what}: {}", error.into()))
    }
}

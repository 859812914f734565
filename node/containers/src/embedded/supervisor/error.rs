//! The error of the processes that start or enter a container.

use std::io;

use crate::driver::ExecFailure;

/// The reason why a container failed to start, or could not be entered.
#[derive(Debug, thiserror::Error)]
pub enum SuperviseError {
    /// The task's settings cannot work on any node.
    #[error("{0}")]
    Invalid(String),
    /// Like [`Self::Invalid`], with a cause for which Docker has an exit code.
    #[error("{1}")]
    CannotExecute(ExecFailure, String),
    /// The kernel or the runtime failed.
    #[error("{0}")]
    Failed(String),
    /// Another supervisor has started the container, so nothing is wrong.
    #[error("another supervisor has started the container")]
    AlreadyStarted,
}

impl SuperviseError {
    /// Returns true if the settings are at fault, and not the node.
    pub fn is_invalid(&self) -> bool {
        matches!(self, Self::Invalid(_) | Self::CannotExecute(..))
    }

    pub fn exec_failure(&self) -> Option<ExecFailure> {
        match self {
            Self::CannotExecute(cause, _) => Some(*cause),
            Self::Invalid(_) | Self::Failed(_) | Self::AlreadyStarted => None,
        }
    }

    /// Returns the error for a system call that failed because of the container's settings.
    pub(super) fn invalid(what: &str, error: &io::Error) -> Self {
        let message = format!("{what}: {error}");
        match error.kind() {
            io::ErrorKind::NotFound => Self::CannotExecute(ExecFailure::NotFound, message),
            // EPERM has the same kind as EACCES, but no exit code of its own.
            _ if error.raw_os_error() == Some(libc::EPERM) => Self::Invalid(message),
            io::ErrorKind::PermissionDenied | io::ErrorKind::IsADirectory => {
                Self::CannotExecute(ExecFailure::NotExecutable, message)
            }
            _ => Self::Invalid(message),
        }
    }

    pub(super) fn io(what: &str, error: impl Into<io::Error>) -> Self {
        Self::Failed(format!("{what}: {}", error.into()))
    }
}

/// Returns a function for `map_err` that calls [`SuperviseError::io`]. `what` is the message's prefix.
pub(super) fn failed<E: Into<io::Error>>(what: &str) -> impl FnOnce(E) -> SuperviseError {
    move |error| SuperviseError::io(what, error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::DriverError;
    use crate::embedded::bundle::Progress;

    #[test]
    fn the_errno_decides_the_exit_code_whatever_the_text_says() {
        for (errno, want) in [
            (libc::ENOENT, (127, 127)),
            (libc::EACCES, (126, 126)),
            (libc::EISDIR, (126, 126)),
            (libc::EPERM, (128, 126)),
            (libc::ENOEXEC, (128, 126)),
        ] {
            let error =
                SuperviseError::invalid("exec /no such file", &io::Error::from_raw_os_error(errno));
            assert!(error.is_invalid());
            let error = DriverError::invalid(error.exec_failure(), error.to_string());
            assert_eq!(
                (error.start_exit_code(), error.exec_exit_code()),
                want,
                "{error}"
            );
        }
    }

    #[test]
    fn a_failure_without_a_cause_has_the_format_of_earlier_versions() {
        let line = r#"{"failed":{"invalid":true,"error":"why"}}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<Progress>(line).unwrap()).unwrap(),
            line
        );
    }
}
